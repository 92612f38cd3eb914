"""Rate-limited replication to learners, for when there are too many to update on every entry.

Learners do not count toward commits, so they can wait. Each receives the entries since its last message, within a
shared budget. The leader's cost then depends on that budget and not on learners times entries. This module does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable
from typing import Final

from distroml.common.rings import ring_slice

HEARTBEATS_PER_S: Final = 1_000
"""The total rate of heartbeats to all learners."""
LEAST_PAUSE_S: Final = 0.5
"""The least interval between the heartbeats to one of many learners. Each wakes a host whose ranks all others wait for."""
MESSAGES_PER_S: Final = 2_000
"""The total rate of messages with entries, Raft snapshots or a new commit index to all learners.

A burst of one message per learner is allowed.
"""
MESSAGE_BYTES: Final = 64 * 1024
"""The payload size that costs as much of the budget as one extra message."""
MESSAGES_PER_TURN: Final = 128
"""The maximum number of messages to learners per Raft loop iteration, to bound voters' delay."""
_WORTH_A_TURN: Final = 16


def heartbeat_pause_s(learners: int) -> float:
    """Return the interval between heartbeats to one learner. It applies if it exceeds the voters'."""
    return max(LEAST_PAUSE_S, busy_s(learners))


def busy_s(learners: int) -> float:
    """Return the time for which the work for so many learners may hold up the leader."""
    return learners / HEARTBEATS_PER_S


class LearnerRounds:
    """A queue of learners that are behind, with a token bucket that limits messages to them."""

    def __init__(self) -> None:
        self._queue: dict[str, None] = {}
        self._budget = self._turn_budget = 0.0
        self._refilled_at = -math.inf
        self._next_heartbeat = 0

    def enqueue(self, names: Iterable[str]) -> None:
        """Add learners to the queue. Any that are already queued retain their position."""
        self._queue.update(dict.fromkeys(names))

    def begin_turn(self, now: float, learners: int) -> None:
        earned = (now - self._refilled_at) * MESSAGES_PER_S
        self._budget = min(self._budget + earned, learners + MESSAGES_PER_TURN)
        self._refilled_at, self._turn_budget = now, MESSAGES_PER_TURN

    def next(self) -> str | None:
        """Pop the next learner to send to, or return None if the queue or the budget is empty."""
        if not self._queue or min(self._budget, self._turn_budget) < 1:
            return None
        name = next(iter(self._queue))
        del self._queue[name]
        return name

    def spend(self, size_bytes: int) -> None:
        """Charge a message to the budget, which may fall below zero and so delay the next messages."""
        cost = 1 + size_bytes / MESSAGE_BYTES
        self._budget -= cost
        self._turn_budget -= cost

    @property
    def wants_turn(self) -> bool:
        """Whether sending should continue immediately instead of at the next heartbeat."""
        return bool(self._queue) and self._budget >= _WORTH_A_TURN

    def due_heartbeats(self, learners: Collection[str], heartbeat_s: float) -> list[str]:
        """Return the next learners, in round-robin order, to include in the voters' heartbeat."""
        names = list(learners)
        first = self._next_heartbeat % len(names)
        count = min(len(names), math.ceil(len(names) * heartbeat_s / heartbeat_pause_s(len(names))))
        self._next_heartbeat = first + count
        return ring_slice(names, first, count)
