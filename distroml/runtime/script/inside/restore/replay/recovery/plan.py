"""The choice of how to continue after a rendezvous. Every rank computes the same plan."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from msgspec import Struct, field

from distroml.model.layout.obstacles import GivenUp, Obstacle, one_of
from distroml.runtime.script.inside.restore.replay.collectives.journal import (
    OPENING,
    Reach,
    Section,
)

FORMAT = 6
"""The format version of memory snapshots and of the per-rank state that ranks exchange.

Upgrading a running node can start newcomers among survivors of an older version.
"""
MAX_GLOO_BYTES = 2**20
"""The size of the weights up to which the state is sent at once, without waiting for a newcomer's GPU."""


class RankSummary(Struct, frozen=True, kw_only=True):
    """A rank's summary of its recovery data, exchanged after a rendezvous."""

    is_new: bool
    """Whether the process has just started and has no resume point yet."""
    step_boundary: int = field(default=OPENING, name="top")
    """The last step boundary that the script passed, or the one at which a replacement process will resume."""
    kept_from: int = OPENING
    snapshots: tuple[int, ...] = ()
    """The step boundaries whose memory snapshots this rank can send."""
    noted: tuple[int, ...] = ()
    """The step boundaries for which this rank knows that all ranks have sent their per-rank state (``Note``)."""
    reach: Reach = (OPENING, 0)
    """The end of the default group's collectives in this rank's journal."""
    held: tuple[tuple[int, Reach], ...] = ()
    """The ranks whose per-rank state this rank holds, each with the end of its record."""
    trained: int | None = None
    """The last step boundary followed by a journaled gradient exchange, or None if there never was one."""
    results: tuple[tuple[Section, int], ...] = ()
    """The number of journal entries in each section."""
    obstacle: Obstacle | None = field(default=None, name="cannot")
    """Why this rank cannot recover in place. Up to format 5, a sentence had the name ``obstacle``."""
    format: int = 1
    has_changed: bool = False
    """Whether a snapshot is unusable because the script has modified its tensors."""
    has_gpu: bool = False
    """Whether the rank exchanges tensors from GPU to GPU."""
    weights_bytes: int = 0
    keeps_state: bool = False
    """Whether the rank has a writer for its state. That of an older version has none."""


class Delivery(NamedTuple):
    """The journal sections that one rank must send to others."""

    source: int
    targets: list[int]
    sections: list[Section]


class Resume(NamedTuple):
    """The decision to recover in place: ``source`` sends ``newcomers`` the snapshot of ``boundary``."""

    boundary: int
    source: int
    newcomers: list[int]
    deliveries: list[Delivery]
    helpers: list[int]
    """The other ranks that hold the snapshot and can share the transfer."""
    common: dict[Section, int]
    """The number of journal entries in each section that all survivors have."""
    is_large: bool
    through_gpus: bool
    """Whether the newcomers get their tensors only when their scripts have chosen a GPU, and through that."""
    reach: Reach
    """The end of the default group's collectives that any rank has completed."""
    keepers: list[list[int]]
    """For each rank, the ranks that hold its per-rank state up to ``reach``."""


def plan(standings: Sequence[RankSummary]) -> Resume | Obstacle | None:
    """Return how to recover in place, or why all ranks must restart. Return None if all ranks are new and start normally."""
    if obstacle := one_of(standing.obstacle for standing in standings):
        return obstacle
    if all(standing.is_new for standing in standings):
        return None
    floor = max(standing.kept_from for standing in standings)
    noted = {boundary for standing in standings for boundary in standing.noted}
    boundaries = sorted(
        {boundary for standing in standings for boundary in standing.snapshots if boundary >= floor}
        & noted
    )
    changed = (
        GivenUp.WEIGHTS_CHANGED() if any(standing.has_changed for standing in standings) else None
    )
    if not boundaries and floor == OPENING:
        return changed or GivenUp.TOO_EARLY()
    if not boundaries or any(
        not standing.is_new and standing.step_boundary < floor for standing in standings
    ):
        return changed or GivenUp.NO_COMPLETE_STEP()
    # Only by repeating an exchange of gradients can a newcomer show that it computes what the lost rank did.
    if trained := [standing.trained for standing in standings if standing.trained is not None]:
        boundaries = [boundary for boundary in boundaries if boundary <= max(trained)]
        if not boundaries:
            return changed or GivenUp.UNVERIFIABLE()
    boundary = boundaries[-1] if trained else boundaries[0]
    reach = max(standing.reach for standing in standings)
    keepers = _keepers(standings, reach)
    if [] in keepers:
        return GivenUp.HOLDERS_LOST(rank=keepers.index([]))
    holders = [rank for rank, standing in enumerate(standings) if boundary in standing.snapshots]
    source = max(holders, key=lambda rank: standings[rank].step_boundary)
    newcomers = [rank for rank, standing in enumerate(standings) if standing.is_new]
    helpers = [rank for rank in holders if rank != source]
    survivors = [standing for standing in standings if not standing.is_new]
    counts = [dict(standing.results) for standing in survivors]
    common = {section: min(held.get(section, 0) for held in counts) for section in counts[0]}
    is_large = standings[source].weights_bytes > MAX_GLOO_BYTES
    through_gpus = bool(newcomers) and is_large and all(standing.has_gpu for standing in survivors)
    deliveries = _deliveries(standings, boundary)
    return Resume(
        boundary,
        source,
        newcomers,
        deliveries,
        helpers,
        common,
        is_large,
        through_gpus,
        reach,
        keepers,
    )


def _keepers(standings: Sequence[RankSummary], reach: Reach) -> list[list[int]]:
    keepers: list[list[int]] = [[] for _ in standings]
    for rank, standing in enumerate(standings):
        for primary, end in standing.held:
            if end >= reach:
                keepers[primary].append(rank)
    return keepers


def _deliveries(standings: Sequence[RankSummary], boundary: int) -> list[Delivery]:
    counts = [dict(standing.results) for standing in standings]
    first = min(
        [boundary, *(standing.step_boundary for standing in standings if not standing.is_new)]
    )
    by_route: dict[tuple[int, tuple[int, ...]], list[Section]] = {}
    for section in sorted({section for rank_counts in counts for section in rank_counts}):
        if OPENING < section[1] < first:
            continue
        held = [rank_counts.get(section, 0) for rank_counts in counts]
        if targets := tuple(rank for rank, count in enumerate(held) if count < max(held)):
            by_route.setdefault((held.index(max(held)), targets), []).append(section)
    return [
        Delivery(source, [*targets], sections) for (source, targets), sections in by_route.items()
    ]
