"""What scripts have written, as the API reaches it from this node."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from distroml.model import Job
from distroml.runtime.blobs import downloads
from distroml.runtime.blobs.cluster import Blobs
from distroml.runtime.folder.union import union
from distroml.trees import Entry, Tree


class JobFiles:
    """Implements ``http.services.JobFiles``."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs

    async def tree(self, job: Job) -> Tree:
        if job.folder is None:
            return Tree()
        fetcher = self._blobs.fetcher
        parts = {
            name: await fetcher.tree(name, fetcher.search(name, job)) for name in job.folder.trees
        }
        return await asyncio.to_thread(union, job.folder, parts)

    def contents(self, job: Job, entry: Entry) -> AsyncGenerator[bytes]:
        return downloads.contents(self._blobs, job, entry)
