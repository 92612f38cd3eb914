"""Records of what a job did when, and on which nodes. ``consensus.accounting.timelines`` updates them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec import Struct

from distroml.model.jobs.accounting.timesheets import TimePart
from distroml.model.jobs.incidents import FailureKind


class RankRange(Struct, frozen=True, gc=False, array_like=True):
    """Consecutive ranks on one node."""

    first: int
    count: int
    node: str


class FailureMark(Struct, frozen=True, gc=False, array_like=True):
    """The summary of an incident that stays in the timeline after the incident itself is dropped."""

    number: int
    kind: FailureKind
    rank: int | None
    node: str | None
    observed_at: float
    lost_before_s: float
    """The time lost to all earlier failures. The next failure's value minus this is this failure's cost."""


class Period(Struct, frozen=True, gc=False, array_like=True):
    """An interval in which a job did one activity with one generation. It lasts until the next period starts."""

    since: float
    part: TimePart | None
    """The activity, or None once the job has finished."""
    generation: int = 0
    """The generation's number, or 0 while the job has no ranks."""
    reason: str = ""
    world_size: int = 0
    before: tuple[RankRange, ...] = ()
    """The previous nodes of the ranks that were moved or removed when this period started."""
    failure: FailureMark | None = None
    """The failure that started this period, if any."""


class Timeline(Struct, frozen=True, gc=False, kw_only=True):
    """The newest periods of a job.

    Earlier rank placements are derived backwards from ``places``, so old periods can be dropped freely.
    """

    periods: tuple[Period, ...] = ()
    places: tuple[RankRange, ...] = ()
    """The rank placement of the newest generation in ``periods``."""
    dropped: int = 0
    """The number of older periods that were dropped."""
    commits: tuple[tuple[float, int], ...] = ()
    """Time and step of the newest checkpoints, also of those that were deleted since."""


def as_ranges(places: Iterable[tuple[int, str]]) -> tuple[RankRange, ...]:
    """Compress ascending ``(rank, node)`` pairs into ranges of consecutive ranks on one node."""
    ranges: list[tuple[int, int, str]] = []
    for rank, node in places:
        if ranges and ranges[-1][1] == rank and ranges[-1][2] == node:
            ranges[-1] = (ranges[-1][0], rank + 1, node)
        else:
            ranges.append((rank, rank + 1, node))
    return tuple(RankRange(first, end - first, node) for first, end, node in ranges)


def nodes_by_rank(ranges: Sequence[RankRange]) -> dict[int, str]:
    """Expand rank ranges into a map from rank to node."""
    return {
        rank: span.node for span in ranges for rank in range(span.first, span.first + span.count)
    }


def nodes_in(timeline: Timeline, generation: int) -> dict[int, str]:
    """Return the node of each rank of a generation, or nothing if the timeline has dropped it."""
    nodes = nodes_by_rank(timeline.places)
    for period in reversed(timeline.periods):
        if period.generation == generation:
            return {rank: node for rank, node in nodes.items() if rank < period.world_size}
        nodes |= nodes_by_rank(period.before)
    return {}
