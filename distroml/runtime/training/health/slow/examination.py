"""Timing trials that show whether a straggler's host or its data makes it slow."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from typing import Final

from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.stopwatch import Clock
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.repeats.permission import why_bound
from distroml.runtime.training.health.shard_results import ShardResult
from distroml.runtime.training.health.slow.verdicts import Pair, Timings, is_longer

ROUNDS: Final = 3
"""The number of rounds. Each runs in its own step, because all in one step would look like a hang."""
Trial = Callable[[CheckContext, Sequence[LocalBatch], Sequence[int], Clock], list[ShardResult]]


class Examination:
    """Timing trials that compare each suspected straggler with a healthy partner rank, over several rounds.

    A round is two trials of the same step: one without moving shards, and one with each pair's shards swapped.
    """

    def __init__(
        self, context: CheckContext, pairs: Sequence[Pair], clock: Clock, trial: Trial
    ) -> None:
        self._context, self._clock, self._trial = context, clock, trial
        self.pairs = pairs
        self._rounds = 0
        self._swaps: dict[Pair, tuple[int, int]] = {}
        self._least_s: dict[tuple[int, int], float] = {}
        """The shortest time measured, by shard and rank."""

    def take_round(self, shards: Sequence[LocalBatch]) -> bool:
        """Run one round of timing trials, and return whether it was the last. All ranks call this before a step."""
        places = list(range(self._context.dist.shards.count))
        is_asked_for = self._context.strategy.spec.health.slow_ranks is not None
        is_bound = not self._rounds and why_bound(self._context, is_asked_for=is_asked_for)
        if is_bound or not self._time(shards, places):
            self._swaps, self._least_s = dict.fromkeys(self.pairs, (0, 0)), {}
            return True
        swaps = self._swaps if self._rounds else {pair: self._choose(pair) for pair in self.pairs}
        self._swaps = {
            pair: swap
            for pair, swap in swaps.items()
            if self._differ(pair, *swap) and self._swap(places, *swap)
        }
        self._rounds += 1
        if not self._swaps:
            return True
        if not self._time(shards, places):
            self._least_s = {}
            return True
        return self._rounds == ROUNDS

    def lasting(self) -> dict[Pair, tuple[int, Timings | None]]:
        """Return the suspect's shard and the timings for each pair that differed in every round.

        The timings are None if no other rank could compute the shard.
        """
        results: dict[Pair, tuple[int, Timings | None]] = {}
        for pair, (heavy, light) in self._swaps.items():
            ranks = pair.suspect.rank, pair.partner.rank
            wanted = [(shard, rank) for shard in (heavy, light) for rank in ranks]
            times = [self._least_s[key] for key in wanted if key in self._least_s]
            results[pair] = heavy, Timings(*times) if len(times) == len(wanted) else None
        return results

    def _time(self, shards: Sequence[LocalBatch], places: Sequence[int]) -> bool:
        """Run one timing trial, record the shortest times so far, and return whether it produced results."""
        took_s: dict[tuple[int, int], float] = defaultdict(float)
        for result in self._trial(self._context, shards, places, self._clock):
            for rank, seconds in result.work:
                took_s[result.shard, rank] += seconds
        for key, seconds in took_s.items():
            self._least_s[key] = min(seconds, self._least_s.get(key, seconds))
        return bool(took_s)

    def _swap(self, places: list[int], *two: int) -> bool:
        """Swap two shards in ``places`` unless one has already moved, and return whether they are now swapped.

        In a mesh, the shards' whole teams are swapped.
        """
        teams = self._context.strategy.teams
        ours, theirs = (next((team for team in teams if shard in team), [shard]) for shard in two)
        if (places[ours[0]], places[theirs[0]]) == (ours[0], theirs[0]):
            for shard, other in zip(ours, theirs, strict=True):
                places[shard], places[other] = other, shard
        return places[ours[0]] == theirs[0]

    def _choose(self, pair: Pair) -> tuple[int, int]:
        """Return the suspect's slowest shard and the partner's fastest."""
        here, there = (
            [
                (seconds, shard)
                for (shard, rank), seconds in self._least_s.items()
                if rank == member.rank
            ]
            for member in (pair.suspect, pair.partner)
        )
        return max(here)[1], min(there)[1]

    def _differ(self, pair: Pair, heavy: int, light: int) -> bool:
        least_s = self._least_s
        return is_longer(least_s[heavy, pair.suspect.rank], least_s[light, pair.partner.rank])
