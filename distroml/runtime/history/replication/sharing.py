"""Checks that the records of this node's ranks have reached another node.

Pushes are not acknowledged and need not be: what gets lost is pulled later. But a step that is part
of a committed checkpoint is never trained again, so if this node's disk were lost before others
have the step's records, they could not be recreated. So a shard is reported as safe only after this
check.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable

from distroml.common.lru import trim
from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.replication.sync import MAX_SPANS, Span
from distroml.runtime.history.storage.store import HistoryStore

ASK_AGAIN_S = 0.02
MAX_HELD = 4096
"""Limit on streams for which the heads of other nodes are remembered."""


class Sharing:
    """Waits for the records that local ranks wrote to be replicated to at least one other node.

    Args:
        others: returns whether any other node stores history.
        ask: requests the heads (ends) of the given streams from the connected nodes that store all history.
    """

    def __init__(
        self,
        store: HistoryStore,
        *,
        others: Callable[[], bool],
        ask: Callable[[tuple[StreamKey, ...]], object],
    ) -> None:
        self._store, self._others, self._ask = store, others, ask
        self._held: dict[StreamKey, int] = {}
        """The highest head that another node has reported for each queried stream."""
        self._told = asyncio.Event()

    async def shared(self, job_id: str) -> None:
        """Wait until every record that local ranks have written for a job so far is also on another node.

        Return immediately if no other node stores history.
        """
        due = self._store.own_heads(job_id)
        while self._others() and (missing := self._missing(due)):
            for key in missing:
                self._held.setdefault(key, 0)
            trim(self._held, MAX_HELD)
            self._store.hurry()
            self._told.clear()
            self._ask(tuple(missing[:MAX_SPANS]))
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(ASK_AGAIN_S):
                    await self._told.wait()

    def _missing(self, due: dict[StreamKey, int]) -> list[StreamKey]:
        return [key for key, head in due.items() if self._held.get(key, 0) < head]

    def take(self, spans: Iterable[Span]) -> None:
        """Record the heads that another node reports."""
        for span in spans:
            if self._held.get(span.key, span.next) < span.next:
                self._held[span.key] = span.next
                self._told.set()

    def forget(self, job_id: str) -> None:
        """Discard the recorded heads of a removed job."""
        for key in [key for key in self._held if key.job_id == job_id]:
            del self._held[key]
