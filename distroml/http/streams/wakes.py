"""Wake-up notifications for the readers of a job, which then pull the new data."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


class Wakes:
    """A registry of the events on which the readers of each job wait."""

    def __init__(self) -> None:
        self._by_job: dict[str, set[asyncio.Event]] = {}

    @property
    def jobs(self) -> set[str]:
        """The jobs that are being watched."""
        return set(self._by_job)

    def wake(self, job_id: str) -> None:
        """Wake the readers of a job."""
        for wake in self._by_job.get(job_id, ()):
            wake.set()

    @contextmanager
    def watch(self, job_id: str, wake: asyncio.Event) -> Iterator[None]:
        """Return a context in which ``wake`` is set whenever the job changes. The reader clears it."""
        self._by_job.setdefault(job_id, set()).add(wake)
        try:
            yield
        finally:
            watchers = self._by_job[job_id]
            watchers.discard(wake)
            if not watchers:
                del self._by_job[job_id]
