"""The jobs whose history a node has on disk: their sizes, last writes and evictions.

On disk: ``<directory>/<job_id>/``; an empty ``<job_id>.evicted`` remembers a job whose history was
evicted, a ``<job_id>.removed`` is being deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import AsyncIterator, Callable, Iterable
from pathlib import Path
from typing import TypeVar

from distroml.runtime.history.records import valid_id
from distroml.runtime.history.storage import limits as retention

EVICTED, REMOVED = ".evicted", ".removed"
JOBS_AT_ONCE = 128
"""The number of directories scanned per thread call, which bounds the delay of a shutdown."""

_T = TypeVar("_T")


class Holdings:
    """An index of the job directories in a history store, with their sizes and last write times.

    Args:
        directory: created if missing.
        schedule_removal: removes files or directories in the background.
        clock: Unix seconds.
    """

    def __init__(
        self,
        directory: Path,
        *,
        schedule_removal: Callable[[Iterable[Path]], None],
        clock: Callable[[], float],
    ) -> None:
        self._directory = directory
        self._schedule_removal = schedule_removal
        self._clock = clock
        self.touched: dict[str, float] = {}
        """The Unix time of each stored job's last write, or 0 until ``find_times`` has read it."""
        self.sizes: dict[str, int] = {}
        """The size in bytes of each job that has been measured."""
        self.total_bytes = 0
        self.evicted: set[str] = set()
        self._find()

    def _find(self) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        for name in os.listdir(self._directory):
            if name.endswith(REMOVED):
                self._schedule_removal([self._directory / name])
            elif name.endswith(EVICTED):
                self.evicted.add(name.removesuffix(EVICTED))
            elif valid_id(name):
                self.touched[name] = 0.0
        for job_id in self.evicted & self.touched.keys():
            self.remove(job_id)  # a crash interrupted this eviction

    async def find_times(self) -> None:
        """Read each job's last write time from disk, unless the job has been written since startup."""
        async for job_id, written_at in self._of_each(retention.written_at):
            self.touched[job_id] = self.touched[job_id] or written_at

    async def find_sizes(self) -> None:
        """Measure each job's size, without overwriting sizes that became known meanwhile."""
        async for job_id, size_bytes in self._of_each(retention.size_of):
            if job_id not in self.sizes:
                self.resize(job_id, size_bytes)

    async def _of_each(self, read: Callable[[Path], _T]) -> AsyncIterator[tuple[str, _T]]:
        """Run ``read`` on each job's directory in a thread; yield the results of jobs that still exist."""
        job_ids = list(self.touched)
        for start in range(0, len(job_ids), JOBS_AT_ONCE):
            batch = job_ids[start : start + JOBS_AT_ONCE]
            results = await asyncio.to_thread(list, map(read, map(self.path, batch)))
            for job_id, result in zip(batch, results, strict=True):
                if job_id in self.touched:
                    yield job_id, result

    def path(self, job_id: str) -> Path:
        """Return a job's history directory."""
        return self._directory / job_id

    def add(self, job_id: str) -> Path:
        """Create and return the directory of a new job. Raises OSError."""
        self.path(job_id).mkdir(exist_ok=True)
        self.touch(job_id)
        return self.path(job_id)

    def touch(self, job_id: str) -> None:
        """Record that a job was just written."""
        self.touched[job_id] = self._clock()

    def resize(self, job_id: str, size_bytes: int) -> None:
        """Record a job's new size."""
        self.total_bytes += size_bytes - self.sizes.get(job_id, 0)
        self.sizes[job_id] = size_bytes

    def mark_evicted(self, job_id: str) -> None:
        """Remember that a job was evicted; ``remove`` then deletes its files."""
        with contextlib.suppress(OSError):  # then the record is lost at the next start
            (self._directory / f"{job_id}{EVICTED}").mkdir(exist_ok=True)
        self.evicted.add(job_id)

    def clear_eviction(self, job_id: str) -> None:
        """Drop the eviction mark of a job that no longer exists."""
        if job_id in self.evicted:
            self.evicted.discard(job_id)
            self._schedule_removal([self._directory / f"{job_id}{EVICTED}"])

    def remove(self, job_id: str) -> None:
        """Remove a job's files."""
        self.total_bytes -= self.sizes.pop(job_id, 0)
        if self.touched.pop(job_id, None) is None:
            return
        # Rename first, so that the job does not reappear after a crash during the deletion.
        gone = self._directory / f"{job_id}{REMOVED}"
        try:
            self.path(job_id).rename(gone)
        except OSError:  # an earlier one of this name is still being removed
            self._schedule_removal([self.path(job_id)])
        self._schedule_removal([gone])
