"""Follows a script's pause between two steps, and tells when it can only be a hang. Pure.

An evaluation, a save, a download and a compilation all have a rank that works. So the leader looks at the ranks' stacks
during a long pause. It is a hang if all of them wait for each other, and nothing moves for far longer than a step takes.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.model.jobs.evidence.stacks import Stacks
from distroml.model.nodes.gpus import GpuReadings
from distroml.model.reports import WorkerFact
from distroml.runtime.coordinator.monitoring.hangs.deadlines import HangSettings, waits_for_data

USUAL_TIMEOUT_S: Final = 1800.0
"""The longest timeout that torch and the frameworks set by themselves. A script sets a longer one on purpose."""
SLOWEST_BYTES_PER_S: Final = 25e6
"""The rate that is granted to a collective, which is half that of an all-reduce over a gigabit link."""
WAIT_FACTOR: Final = 3.0
"""The factor by which a wait must exceed the longest one that has ended by itself."""


class Sight(Struct, frozen=True, kw_only=True):
    """Where a generation's ranks stood at one moment."""

    stacks: Stacks
    all_wait: bool
    """Whether their stacks and recorded collectives show that all of them wait for each other."""
    generation: int = 0
    at_s: float = 0.0
    """When the stacks were requested (monotonic)."""


class Pause(Struct, frozen=True, kw_only=True):
    """The time since a job's last step, as this leader has seen it (monotonic seconds)."""

    generation: int
    steps: int
    """The sum of all ranks' steps."""
    since_s: float
    sight: Sight | None = None
    """The newest sight in this pause."""
    waiting_since_s: float | None = None
    """The first sight since which all ranks have waited, and nothing has moved."""
    longest_s: float = 0.0
    """The longest such wait of the job that has ended by itself."""

    @property
    def waited_s(self) -> float:
        """The time for which all ranks are known to have waited."""
        since_s, sight = self.waiting_since_s, self.sight
        return 0.0 if since_s is None or sight is None else sight.at_s - since_s


def followed(
    before: Pause | None,
    generation: int,
    ranks: Mapping[int, WorkerFact],
    readings: Collection[GpuReadings],
    sight: Sight | None,
    now_s: float,
) -> Pause:
    """Return a job's pause, given its ranks' reports, its hosts' GPU readings and the newest sight, which may be old."""
    steps = sum(fact.step for fact in ranks.values())
    fresh = Pause(generation=generation, steps=steps, since_s=now_s)
    if before is None or before.generation != generation:
        return replace(fresh, longest_s=before.longest_s if before else 0.0)
    if before.steps != steps:
        return replace(fresh, longest_s=_ended(before).longest_s)
    pause = before
    is_current = sight and sight.generation == generation and sight.at_s >= before.since_s
    if sight is not None and is_current and sight is not before.sight:
        has_moved = before.sight is None or _position(before.sight) != _position(sight)
        pause = replace(_ended(before) if has_moved else before, sight=sight)
        if not (sight.all_wait or _waited_in_place_s(ranks) > pause.waited_s):
            pause = replace(pause, waiting_since_s=None)
        elif pause.waiting_since_s is None:
            pause = replace(pause, waiting_since_s=sight.at_s)
    if pause.sight and pause.waiting_since_s is not None and _works(pause.sight, ranks, readings):
        return replace(pause, waiting_since_s=None)
    return pause


def is_look_due(
    pause: Pause, ranks: Mapping[int, WorkerFact], now_s: float, settings: HangSettings
) -> bool:
    """Return whether to take the ranks' stacks. That never happens within a step of the usual length."""
    if pause.sight is None:
        step_s = _step_s(ranks)
        return now_s - pause.since_s >= max(settings.floor_s * (1 if step_s else 2), 2 * step_s)
    return now_s - pause.sight.at_s >= settings.floor_s * (
        2 if pause.waiting_since_s is None else 1
    )


def limit_s(pause: Pause, ranks: Mapping[int, WorkerFact], settings: HangSettings) -> float | None:
    """Return how long all ranks may wait where they were last seen, or None if only the script's timeout may end that."""
    standings = pause.sight.stacks.standings if pause.sight else ()
    if any(standing.timeout_s > USUAL_TIMEOUT_S for standing in standings):
        return None
    pending = [g for standing in standings for g in standing.groups if g.completed < g.entered]
    floor_s = settings.waiting_floors * settings.floor_s
    if any(group.completed == 0 for group in pending):  # its first collective connects a group
        floor_s *= WAIT_FACTOR
    transfer_s = max((group.pending_bytes for group in pending), default=0) / SLOWEST_BYTES_PER_S
    return max(floor_s, transfer_s, settings.steps * _step_s(ranks), WAIT_FACTOR * pause.longest_s)


def _ended(pause: Pause) -> Pause:
    return replace(pause, waiting_since_s=None, longest_s=max(pause.longest_s, pause.waited_s))


def _step_s(ranks: Mapping[int, WorkerFact]) -> float:
    return max((fact.timing.step_s for fact in ranks.values() if fact.timing), default=0.0)


def _position(sight: Sight) -> object:
    """Return what stays the same while no rank enters, starts or completes a collective, or goes to another line."""
    return {
        rank: (standing.groups, standing.peers, standing.spot.site)
        for standing in sight.stacks.standings
        for rank in standing.ranks
    }


def _waited_in_place_s(ranks: Mapping[int, WorkerFact]) -> float:
    """Return for how long all ranks report to be in one of DistroML's own collectives, which torch does not record."""
    return min((fact.waiting_s * fact.marks.holds_state for fact in ranks.values()), default=0.0)


def _works(
    sight: Sight, ranks: Mapping[int, WorkerFact], readings: Collection[GpuReadings]
) -> bool:
    """Return whether a rank is at work although its stack shows a wait.

    A process runs ahead of its GPU, which may still be in earlier kernels. And other threads may save meanwhile.
    """
    behind = {standing.gpu for standing in sight.stacks.standings}
    samples = (sample for reading in readings for sample in reading.samples)
    return any(sample.uuid in behind and sample.memory_busy_percent for sample in samples) or any(
        waits_for_data(fact) or (fact.script and fact.script.moves_data) for fact in ranks.values()
    )
