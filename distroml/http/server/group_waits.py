"""The requests of external workers that wait at a node, with limits apart from those of all other requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from distroml.consensus.replica import Replica
from distroml.http.server.limits import HttpSettings
from distroml.http.server.throttling import Gate
from distroml.model.worker_groups import WorkerGroup, WorkerGroups
from distroml.runtime.coordinator.worker_groups.expiry import Heartbeat

MAX_PROPOSALS = 64
"""In flight at once. Others queue, so that a thousand ranks at a barrier leave room for the node's own decisions."""


class GroupWaits:
    """One node's service to groups of workers.

    Args:
        heartbeat: passes one on to the leader, or raises ``Unavailable``.
    """

    def __init__(
        self, replica: Replica, settings: HttpSettings, heartbeat: Callable[[Heartbeat], None]
    ) -> None:
        self.heartbeat = heartbeat
        self.gate = Gate("waiting workers", settings.connections_max // 2)
        self.proposals = asyncio.Semaphore(MAX_PROPOSALS)
        self._replica = replica
        self._seen: WorkerGroups = {}
        self._news: dict[tuple[str, str, int], asyncio.Event] = {}
        """By project, name and revision; at most one for each group."""
        replica.listen(lambda entry, outcome, events: self._wake())

    async def wait(self, group: WorkerGroup, closing: asyncio.Event, timeout_s: float) -> None:
        """Return when ``group``, just taken from the state, has news; or when the node closes or the time is up."""
        news = self._news.setdefault((group.project, group.name, group.revision), asyncio.Event())
        waits = [asyncio.create_task(event.wait()) for event in (news, closing)]
        try:
            await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for one in waits:
                one.cancel()

    def _wake(self) -> None:
        groups = self._replica.state.worker_groups
        if groups is self._seen:
            return
        self._seen = groups
        for project, name, revision in list(self._news):
            group = groups.get(project, {}).get(name)
            if group is None or group.revision != revision:
                self._news.pop((project, name, revision)).set()
