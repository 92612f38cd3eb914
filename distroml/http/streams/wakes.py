"""Wakes the readers of a job when it has news, which they then pull."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import contextmanager


class Wakes:
    """The wake-ups of those who watch jobs."""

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
        """Set ``wake`` whenever there is news of the job; the reader clears it."""
        self._by_job.setdefault(job_id, set()).add(wake)
        try:
            yield
        finally:
            watchers = self._by_job[job_id]
            watchers.discard(wake)
            if not watchers:
                del self._by_job[job_id]
