"""Finds the ranks that keep others waiting, from the timings exchanged in each step. All ranks get the same result."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Sequence, Set
from statistics import median, median_low
from typing import Final, NamedTuple

from distroml.runtime.training.step.notes import Pace

LATE_RATIO: Final = 1.5
LATE_S: Final = 0.02
"""A rank is late if its own work exceeds the usual time by both ``LATE_RATIO`` and ``LATE_S``."""
WINDOW_STEPS: Final = 9
LATE_STEPS: Final = 8
"""The number of late steps in the window that makes a rank a suspect."""
FIRST_PAUSE_STEPS: Final = 16
"""The steps before a rank is tested again after an inconclusive test. It grows by ``PAUSE_FACTOR`` each time."""
PAUSE_FACTOR: Final = 4
MAX_PAUSE_STEPS: Final = 4096
"""The most steps between two straggler tests of a rank. This pause also follows a successful diagnosis."""


class RankWorkload(NamedTuple):
    """A rank's node and workload, which determine how its timings are compared."""

    node: str
    shards: int = 1
    role: Hashable = None
    """The rank's type of work, such as a pipeline stage. Only ranks with the same role are compared."""


def shares_processors(paces: Sequence[Pace]) -> bool:
    """Return whether all ranks share the same CPUs, so that waiting for one says nothing about a node."""
    return len({pace.processors for pace in paces}) == 1


def late_ranks(paces: Sequence[Pace], seats: Sequence[RankWorkload]) -> frozenset[int]:
    """Return the ranks that kept others waiting in one step, given each rank's timings."""
    if max(pace.own_s for pace in paces) < LATE_S:
        return frozenset()
    usual_s = _usual_s(paces, seats)
    limit_s = max(LATE_RATIO * usual_s, usual_s + LATE_S)
    is_shared, longest_wait_s = shares_processors(paces), max(pace.waited_s for pace in paces)
    return frozenset(
        rank
        for rank, pace in enumerate(paces)
        if pace.own_s - is_shared * pace.queued_s >= limit_s
        and longest_wait_s - pace.waited_s >= LATE_S / 2
    )


def _usual_s(paces: Sequence[Pace], seats: Sequence[RankWorkload]) -> float:
    """Return the expected step time of a healthy rank with the most shards and the slowest role."""
    most = max(seat.shards for seat in seats)
    roles: dict[Hashable, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for pace, seat in zip(paces, seats, strict=True):
        roles[seat.role][seat.node].append(pace.own_s * most / seat.shards)
    # By nodes, since a slow one may have most of the ranks.
    return max(median_low(map(median_low, nodes.values())) for nodes in roles.values())


class Watch:
    """Tracks late ranks over a sliding window of steps, and when each may next be tested as a straggler."""

    def __init__(self, seats: Sequence[RankWorkload]) -> None:
        self._seats = seats
        self._window: deque[tuple[Sequence[Pace], Set[int]]] = deque(maxlen=WINDOW_STEPS)
        self._steps = 0
        self._late_steps: Counter[int] = Counter()
        self._pauses: dict[int, int] = {}
        self._paused_until: dict[int, int] = {}

    def add(self, paces: Sequence[Pace]) -> list[int]:
        """Record each rank's timings for one step, and return the consistently late ranks due for a test, slowest
        first.
        """
        late = late_ranks(paces, self._seats)
        self._window.append((paces, late))
        self._steps += 1
        if not late:
            return []
        self._late_steps.update(late)
        due = [
            rank
            for rank in sorted(late)
            if self._steps >= self._paused_until.get(rank, 0) and self._lately(rank) >= LATE_STEPS
        ]
        return sorted(due, key=lambda rank: -self.typical(rank).own_s)

    def pause(self, rank: int, *, is_explained: bool) -> None:
        """Postpone the next straggler test of ``rank``: by the maximum if the cause was found, else with a backoff."""
        steps = MAX_PAUSE_STEPS if is_explained else self._pauses.get(rank, FIRST_PAUSE_STEPS)
        self._paused_until[rank] = self._steps + steps
        self._pauses[rank] = min(MAX_PAUSE_STEPS, PAUSE_FACTOR * steps)

    def typical(self, rank: int) -> Pace:
        """Return the median timings of ``rank`` in the window."""
        return Pace(*map(median, zip(*(paces[rank] for paces, _ in self._window), strict=True)))

    def punctual(self) -> list[int]:
        """Return the ranks that were mostly on time in the window, fastest per shard first."""
        ranks = (rank for rank in range(len(self._seats)) if 2 * self._lately(rank) < WINDOW_STEPS)
        return sorted(ranks, key=lambda rank: self.typical(rank).own_s / self._seats[rank].shards)

    def was_always_late(self, rank: int) -> bool:
        """Return whether ``rank`` was late in most steps of this generation."""
        return 2 * self._late_steps[rank] > self._steps

    def _lately(self, rank: int) -> int:
        return sum(rank in late for _, late in self._window)
