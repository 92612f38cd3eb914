"""What scripts have written, as the API reaches it from this node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from distroml.model import Job, KeptFolder
from distroml.runtime.blobs import downloads
from distroml.runtime.blobs.cluster import Blobs
from distroml.runtime.folder.union import union
from distroml.trees import Entry, Tree


class JobFiles:
    """Implements ``http.services.JobFiles``."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._last: tuple[KeptFolder, Tree] | None = None
        """Cached because a directory download asks for the same tree once per file."""

    async def tree(self, job: Job) -> Tree:
        if job.folder is None:
            return Tree()
        if self._last is not None and self._last[0] == job.folder:
            return self._last[1]
        fetcher = self._blobs.fetcher
        parts = {
            name: await fetcher.tree(name, fetcher.search(name, job)) for name in job.folder.trees
        }
        self._last = (job.folder, await asyncio.to_thread(union, job.folder, parts))
        return self._last[1]

    def contents(self, job: Job, entry: Entry) -> AsyncGenerator[bytes]:
        return downloads.contents(self._blobs, job, entry)
