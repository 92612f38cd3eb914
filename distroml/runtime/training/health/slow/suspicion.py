"""Which ranks keep the others waiting, by the times in their notes. Pure, so all ranks come to the same result."""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Hashable, Sequence, Set
from statistics import median, median_low
from typing import Final, NamedTuple

from distroml.runtime.training.step.notes import Pace

LATE_RATIO: Final = 1.5
LATE_S: Final = 0.02
"""A rank is late if its own work takes so many times the usual, and so much longer."""
WINDOW_STEPS: Final = 9
LATE_STEPS: Final = 8
"""A rank that was late in so many steps of the window is a suspect."""
FIRST_PAUSE_STEPS: Final = 16
"""Before a rank is examined again in which nothing was found. It grows by ``PAUSE_FACTOR`` each time."""
PAUSE_FACTOR: Final = 4
MAX_PAUSE_STEPS: Final = 4096
"""Also the pause after a finding."""


class Seat(NamedTuple):
    """What a rank's times are to be judged by."""

    node: str
    shards: int = 1
    role: Hashable = None
    """Only ranks with the same role do the same work, such as one stage of a pipeline."""


def shares_processors(paces: Sequence[Pace]) -> bool:
    """Whether all ranks take turns on the same CPUs. To wait for a turn then says nothing about a node."""
    return len({one.processors for one in paces}) == 1


def late_ranks(paces: Sequence[Pace], seats: Sequence[Seat]) -> frozenset[int]:
    """The ranks that kept others waiting in one step, given each rank's times."""
    if max(one.own_s for one in paces) < LATE_S:
        return frozenset()
    usual_s = _usual_s(paces, seats)
    limit_s = max(LATE_RATIO * usual_s, usual_s + LATE_S)
    is_shared, longest_wait_s = shares_processors(paces), max(one.waited_s for one in paces)
    return frozenset(
        rank
        for rank, one in enumerate(paces)
        if one.own_s - is_shared * one.queued_s >= limit_s
        and longest_wait_s - one.waited_s >= LATE_S / 2
    )


def _usual_s(paces: Sequence[Pace], seats: Sequence[Seat]) -> float:
    """What a step takes anyway: some rank has to compute the most shards, and some the longest role."""
    most = max(one.shards for one in seats)
    roles: dict[Hashable, dict[str, list[float]]] = defaultdict(lambda: defaultdict(list))
    for pace, seat in zip(paces, seats, strict=True):
        roles[seat.role][seat.node].append(pace.own_s * most / seat.shards)
    # By nodes, since a slow one may have most of the ranks.
    return max(median_low(map(median_low, nodes.values())) for nodes in roles.values())


class Watch:
    """The newest steps of a generation, and when each rank may be examined next."""

    def __init__(self, seats: Sequence[Seat]) -> None:
        self._seats = seats
        self._window: deque[tuple[Sequence[Pace], Set[int]]] = deque(maxlen=WINDOW_STEPS)
        self._steps = 0
        self._late_steps: Counter[int] = Counter()
        self._pauses: dict[int, int] = {}
        self._paused_until: dict[int, int] = {}

    def add(self, paces: Sequence[Pace]) -> list[int]:
        """Take the ranks' times of one more step, and return the suspects that are due, the slowest first."""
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
        """The rank has been examined."""
        steps = MAX_PAUSE_STEPS if is_explained else self._pauses.get(rank, FIRST_PAUSE_STEPS)
        self._paused_until[rank] = self._steps + steps
        self._pauses[rank] = min(MAX_PAUSE_STEPS, PAUSE_FACTOR * steps)

    def typical(self, rank: int) -> Pace:
        """The medians of its times in the window."""
        return Pace(*map(median, zip(*(paces[rank] for paces, _ in self._window), strict=True)))

    def punctual(self) -> list[int]:
        """The ranks that were mostly on time in the window, those with the least time per shard first."""
        ranks = (one for one in range(len(self._seats)) if 2 * self._lately(one) < WINDOW_STEPS)
        return sorted(ranks, key=lambda rank: self.typical(rank).own_s / self._seats[rank].shards)

    def was_always_late(self, rank: int) -> bool:
        """Whether it was late in most steps of this generation."""
        return 2 * self._late_steps[rank] > self._steps

    def _lately(self, rank: int) -> int:
        return sum(rank in late for _, late in self._window)
