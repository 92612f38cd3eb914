"""Serves jobs' code and scripts' output files to the API."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator

from distroml.model import Job, JobStatus, KeptFolder
from distroml.model.trees import Entry, Tree
from distroml.runtime.storage.blobs import downloads
from distroml.runtime.storage.blobs.service import Blobs
from distroml.runtime.workspace.workdir.merge import as_listed


class JobFiles:
    """Read access to jobs' code, output and loose files. Implements ``http.services.JobFiles``."""

    def __init__(self, blobs: Blobs) -> None:
        self._blobs = blobs
        self._last: tuple[tuple[KeptFolder, bool], Tree] | None = None
        """The last merged tree, cached because a directory download requests it once per file."""
        self._last_loose = ("", Tree())

    async def tree(self, job: Job) -> Tree:
        if job.folder is None:
            return Tree()
        key = (job.folder, job.terminal)
        if self._last is not None and self._last[0] == key:
            return self._last[1]
        fetcher = self._blobs.fetcher
        parts = {
            name: await fetcher.tree(name, fetcher.search(name, job))
            for name in job.folder.listed_trees
        }
        tree = await asyncio.to_thread(
            as_listed,
            job.folder,
            parts,
            has_ended=job.terminal,
            has_failed=job.status is JobStatus.FAILED,
        )
        self._last = (key, tree)
        return tree

    async def code(self, job: Job) -> Tree:
        """Return the tree of a job's code, after fetching all of its files to this node."""
        fetcher, name = self._blobs.fetcher, job.spec.code
        return await fetcher.whole(name, fetcher.search(name, job)) if name else Tree()

    async def loose_tree(self, name: str) -> Tree:
        if self._last_loose[0] != name:
            fetcher = self._blobs.fetcher
            self._last_loose = (name, await fetcher.tree(name, fetcher.search(name)))
        return self._last_loose[1]

    def contents(self, job: Job | None, entry: Entry) -> AsyncGenerator[bytes]:
        return downloads.contents(self._blobs, job, entry)
