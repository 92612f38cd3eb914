"""The linearizable reads that are pending on this node.

A read first waits for its read index (from the core), then until this node has applied that far.
"""

from __future__ import annotations

import asyncio
import random
from itertools import count
from typing import Final

from distroml.consensus.raft.types import NotLeader

_TOKEN_BITS: Final = 60


class ReadBarriers:
    """The futures of pending linearizable reads."""

    def __init__(self, rng: random.Random) -> None:
        # Start at random: the leader may still hold a read from before our restart, whose index
        # would be too low now.
        self._tokens = count(rng.getrandbits(_TOKEN_BITS))
        self._asked: dict[int, asyncio.Future[int]] = {}
        self._waiting: list[tuple[int, asyncio.Future[int]]] = []

    def ask(self) -> tuple[int, asyncio.Future[int]]:
        """Register a read; return the token for the core and the future to await."""
        token = next(self._tokens)
        future = self._asked[token] = asyncio.get_running_loop().create_future()
        return token, future

    def forget(self, token: int) -> bool:
        """Drop a read. Returns whether the core had yet to reply to it."""
        return self._asked.pop(token, None) is not None

    def confirm(self, answers: list[tuple[int, int]], leader: str | None) -> None:
        """Accept (token, read index) pairs from the core. An index of 0 fails the read with NotLeader."""
        for token, index in answers:
            future = self._asked.pop(token, None)
            if future is None or future.done():
                continue
            if index:
                self._waiting.append((index, future))
            else:
                future.set_exception(NotLeader(leader))

    def release(self, applied_index: int) -> None:
        """Complete the reads whose index has been applied."""
        if not self._waiting:
            return
        waiting = []
        for index, future in self._waiting:
            if future.done():
                continue
            if index > applied_index:
                waiting.append((index, future))
            else:
                future.set_result(index)
        self._waiting = waiting

    def refuse_all(self) -> None:
        """Fail the pending reads: this node can no longer confirm any."""
        futures = [*self._asked.values(), *(future for _, future in self._waiting)]
        self._asked.clear()
        self._waiting.clear()
        for future in futures:
            if not future.done():
                future.set_exception(NotLeader(None))
