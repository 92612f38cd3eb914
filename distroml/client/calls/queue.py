"""Client methods for the job queue and priorities."""

from __future__ import annotations

from typing import TYPE_CHECKING

import msgspec

from distroml.client.calls.base import Calls, blocking, job_path, new_key

if TYPE_CHECKING:
    from distroml.client import types


class QueueCalls(Calls):
    """The ``AsyncClient`` methods for the job queue and priorities."""

    async def queue(
        self, *, project: str | None = None, offset: int | None = None, limit: int | None = None
    ) -> types.QueueView:
        """Return one page of the waiting jobs in scheduling order, and each project's share."""
        params = {"project": project, "offset": offset, "limit": limit}
        return await self._call("GET", "/api/queue", params=params)

    async def set_priority(
        self, job_id: str, priority: int, *, key: str | None = None
    ) -> types.JobView:
        """Change a job's priority. Raises ``Conflict`` if the job has finished."""
        path, body = job_path(job_id, "priority"), msgspec.json.encode({"priority": priority})
        return await self._call("POST", path, body=body, key=key or new_key())


class BlockingQueueCalls:
    """Synchronous versions of the ``QueueCalls`` methods, for ``Client``."""

    queue = blocking(QueueCalls.queue)
    set_priority = blocking(QueueCalls.set_priority)
