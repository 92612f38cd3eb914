"""When the leader sends to which learner, once there are too many to send each entry to all of them at once.

Pure. Learners count for no commit, so they can wait: each is sent what was committed since its last message, within a
budget. The leader's cost then depends on that budget, and not on learners times entries.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Final

from distroml.common.rings import ring_slice

HEARTBEATS_PER_S: Final = 1_000
"""To all learners together."""
MESSAGES_PER_S: Final = 2_000
"""With entries, snapshots or a new commit index, to all learners together. One for each may be sent without a pause."""
MESSAGE_BYTES: Final = 64 * 1024
"""A larger message counts as several."""
MESSAGES_PER_TURN: Final = 128
"""Voters wait for no more than these."""
_WORTH_A_TURN: Final = 16


def heartbeat_pause_s(learners: int) -> float:
    """The time between two heartbeats to one learner, where that is longer than the voters'."""
    return learners / HEARTBEATS_PER_S


class LearnerRounds:
    """A queue of the learners that lack something, and the budget for serving them."""

    def __init__(self) -> None:
        self._queue: dict[str, None] = {}
        self._budget = self._turn_budget = 0.0
        self._refilled_at = -math.inf
        self._next_heartbeat = 0

    def enqueue(self, names: Iterable[str]) -> None:
        """Those that wait already keep their places."""
        self._queue.update(dict.fromkeys(names))

    def begin_turn(self, now: float, learners: int) -> None:
        earned = (now - self._refilled_at) * MESSAGES_PER_S
        self._budget = min(self._budget + earned, learners + MESSAGES_PER_TURN)
        self._refilled_at, self._turn_budget = now, MESSAGES_PER_TURN

    def next(self) -> str | None:
        """Whom to serve; None if nobody waits, or nothing more may be sent in this turn."""
        if not self._queue or min(self._budget, self._turn_budget) < 1:
            return None
        name = next(iter(self._queue))
        del self._queue[name]
        return name

    def spend(self, size_bytes: int) -> None:
        """Count a message. The budget may fall below zero, which delays the next ones."""
        cost = 1 + size_bytes / MESSAGE_BYTES
        self._budget -= cost
        self._turn_budget -= cost

    @property
    def wants_turn(self) -> bool:
        """Whether to go on at once. Otherwise the next heartbeat does."""
        return bool(self._queue) and self._budget >= _WORTH_A_TURN

    def due_heartbeats(self, learners: Collection[str], heartbeat_s: float) -> list[str]:
        """The learners whose heartbeat goes out with this one of the voters."""
        names = list(learners)
        first = self._next_heartbeat % len(names)
        count = min(len(names), math.ceil(heartbeat_s * HEARTBEATS_PER_S))
        self._next_heartbeat = first + count
        return ring_slice(names, first, count)
