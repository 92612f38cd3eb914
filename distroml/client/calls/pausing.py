"""Pausing and resuming jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.client.calls.base import Calls, blocking, job_path, new_key

if TYPE_CHECKING:
    from distroml.client import types


class PausingCalls(Calls):
    """The ``AsyncClient`` methods that pause and resume jobs. They raise ``Conflict`` for a finished or finishing job."""

    async def pause(self, job_id: str, *, key: str | None = None) -> types.JobView:
        """Request that a job save its state at a step boundary and free its slots, without waiting for it."""
        return await self._call("POST", job_path(job_id, "pause"), key=key or new_key())

    async def resume(self, job_id: str, *, key: str | None = None) -> types.JobView:
        """Resume a paused job, which keeps its position in the queue."""
        return await self._call("POST", job_path(job_id, "resume"), key=key or new_key())


class BlockingPausingCalls:
    """Synchronous versions of the ``PausingCalls`` methods, for ``Client``."""

    pause = blocking(PausingCalls.pause)
    resume = blocking(PausingCalls.resume)
