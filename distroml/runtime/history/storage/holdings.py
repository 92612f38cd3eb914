"""The jobs whose history a node has on disk: their sizes, last writes and evictions.

On disk: ``<directory>/<job_id>/``; an empty ``<job_id>.evicted`` remembers a job whose history was
evicted, a ``<job_id>.removed`` is being deleted.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterable
from pathlib import Path

from distroml.runtime.history.records import valid_id
from distroml.runtime.history.storage import limits as retention

EVICTED, REMOVED = ".evicted", ".removed"


class Holdings:
    """The directory of a store, job by job.

    Args:
        directory: made if missing.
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
        self._doom = schedule_removal
        self._clock = clock
        self.touched: dict[str, float] = {}
        """When each job that has history here was last written."""
        self.sizes: dict[str, int] = {}
        """Bytes of each job, as far as they were measured."""
        self.total_bytes = 0
        self.evicted: set[str] = set()
        self._find()

    def _find(self) -> None:
        self._directory.mkdir(parents=True, exist_ok=True)
        for entry in self._directory.iterdir():
            if entry.name.endswith(REMOVED):
                self._doom([entry])
            elif entry.name.endswith(EVICTED):
                self.evicted.add(entry.name.removesuffix(EVICTED))
            elif valid_id(entry.name):
                self.touched[entry.name] = entry.stat().st_mtime
        for job_id in self.evicted & self.touched.keys():
            self.remove(job_id)  # died between the mark and the removal

    async def measure(self) -> None:
        """Measure each job's size, without overwriting sizes that became known meanwhile."""
        sizes = await asyncio.to_thread(retention.measure, self._directory, list(self.touched))
        for job_id, size in sizes.items():
            if job_id in self.touched and job_id not in self.sizes:
                self.resize(job_id, size)

    def path(self, job_id: str) -> Path:
        """Directory of a job."""
        return self._directory / job_id

    def add(self, job_id: str) -> Path:
        """Make the directory of a new job. Raises OSError."""
        self.path(job_id).mkdir(exist_ok=True)
        self.touch(job_id)
        return self.path(job_id)

    def touch(self, job_id: str) -> None:
        """Take note that a job was just written."""
        self.touched[job_id] = self._clock()

    def resize(self, job_id: str, size_bytes: int) -> None:
        """Take note of a job's new size."""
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
            self._doom([self._directory / f"{job_id}{EVICTED}"])

    def remove(self, job_id: str) -> None:
        """Remove a job's files."""
        self.total_bytes -= self.sizes.pop(job_id, 0)
        if self.touched.pop(job_id, None) is None:
            return
        # renamed at once, so that a crash before the removal does not bring it back
        gone = self._directory / f"{job_id}{REMOVED}"
        try:
            self.path(job_id).rename(gone)
        except OSError:  # an earlier one of this name is still being removed
            self._doom([self.path(job_id)])
        self._doom([gone])
