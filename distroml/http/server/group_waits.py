"""Long polling for external workers, with limits separate from those of other requests."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from distroml.consensus.replica import Replica
from distroml.http.server.limits import HttpSettings
from distroml.http.server.throttling import Gate
from distroml.model.worker_groups import WorkerGroup, WorkerGroups
from distroml.runtime.coordinator.worker_groups.expiry import Heartbeat

MAX_PROPOSALS = 64
"""The maximum number of concurrent proposals by external workers.

The rest queue, so that a thousand ranks at a barrier do not starve the node's own proposals.
"""


class GroupWaits:
    """Lets the requests of external workers wait on this node for their group to change.

    Args:
        heartbeat: forwards a heartbeat to the leader, or raises ``Unavailable``.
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
        """The event that signals a group's next change, keyed by project, name and revision. At most one per group."""
        replica.listen(lambda entry, outcome, events: self._wake())

    async def wait(self, group: WorkerGroup, closing: asyncio.Event, timeout_s: float) -> None:
        """Wait until the group's revision changes, ``closing`` is set, or the timeout expires.

        ``group`` must have just been read from the current state.
        """
        changed = self._news.setdefault(
            (group.project, group.name, group.revision), asyncio.Event()
        )
        waits = [asyncio.create_task(event.wait()) for event in (changed, closing)]
        try:
            await asyncio.wait(waits, timeout=timeout_s, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in waits:
                task.cancel()

    def _wake(self) -> None:
        groups = self._replica.state.worker_groups
        if groups is self._seen:
            return
        self._seen = groups
        for project, name, revision in list(self._news):
            group = groups.get(project, {}).get(name)
            if group is None or group.revision != revision:
                self._news.pop((project, name, revision)).set()
