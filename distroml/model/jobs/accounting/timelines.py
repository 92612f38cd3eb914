"""What a job did when, and on which nodes. ``accounting.timelines`` does the recording."""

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
    """The little of an incident that outlasts it."""

    number: int
    kind: FailureKind
    rank: int | None
    node: str | None
    observed_at: float
    lost_before_s: float
    """What all earlier failures had cost; the next mark's value thus gives the cost of this one."""


class Period(Struct, frozen=True, gc=False, array_like=True):
    """A time in which a job did one thing with one generation. It lasts until the next one begins."""

    since: float
    part: TimePart | None
    """None: the job has ended."""
    generation: int = 0
    """0 while it has no ranks."""
    reason: str = ""
    world_size: int = 0
    before: tuple[RankRange, ...] = ()
    """Where the ranks were until then that it has moved or removed."""
    failure: FailureMark | None = None
    """The one with which it began."""


class Timeline(Struct, frozen=True, gc=False, kw_only=True):
    """The newest periods of a job. Earlier places follow backwards from ``places``, so old periods can simply go."""

    periods: tuple[Period, ...] = ()
    places: tuple[RankRange, ...] = ()
    """Of the newest generation in ``periods``."""
    dropped: int = 0
    """Older periods that are no longer kept."""
    commits: tuple[tuple[float, int], ...] = ()
    """Time and step of the newest checkpoints, also of those that were deleted since."""


def as_ranges(places: Iterable[tuple[int, str]]) -> tuple[RankRange, ...]:
    """Ascending ranks with their nodes, in short."""
    found: list[tuple[int, int, str]] = []
    for rank, node in places:
        if found and found[-1][1] == rank and found[-1][2] == node:
            found[-1] = (found[-1][0], rank + 1, node)
        else:
            found.append((rank, rank + 1, node))
    return tuple(RankRange(first, end - first, node) for first, end, node in found)


def nodes_by_rank(ranges: Sequence[RankRange]) -> dict[int, str]:
    """The reverse of ``as_ranges``."""
    return {rank: one.node for one in ranges for rank in range(one.first, one.first + one.count)}
