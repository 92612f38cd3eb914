"""Pausing and resuming jobs."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.client.calls.base import Calls, blocking, job_path, new_key

if TYPE_CHECKING:
    from distroml.client import types


class PausingCalls(Calls):
    """Both calls raise ``Conflict`` for a job that has ended or is about to."""

    async def pause(self, job_id: str, *, key: str | None = None) -> types.JobView:
        """Have a job save its state at a step boundary and free its slots; does not wait for that."""
        return await self._call("POST", job_path(job_id, "pause"), key=key or new_key())

    async def resume(self, job_id: str, *, key: str | None = None) -> types.JobView:
        """Put a paused job back at its place in the queue."""
        return await self._call("POST", job_path(job_id, "resume"), key=key or new_key())


class BlockingPausingCalls:
    """The same for ``Client``."""

    pause = blocking(PausingCalls.pause)
    resume = blocking(PausingCalls.resume)
