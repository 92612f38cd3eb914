"""Garbage collection of the blobs on this node's disk and of those that it wrote to shared stores.

The order of a scan makes it safe: list the blobs, confirm that the replicated state is at least as new as the listing,
mark the needed blobs, and delete only blobs that were not claimed since the listing. After a job finishes, the leader
cleans up for all of its nodes.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable

from distroml.common.tasks import cancel_all
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, FilesLost, Unavailable
from distroml.model import Job
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.local.disk import Disk
from distroml.runtime.storage.blobs.local.exporting import export_folder, remove_export
from distroml.runtime.storage.blobs.roots import Roots
from distroml.runtime.storage.blobs.shared_store import RunStore, RunStores
from distroml.runtime.storage.blobs.transfer.fetching import Fetcher

ROUND_INTERVAL_S = 10.0
"""The minimum pause between two garbage collection rounds."""
PAUSE_PARTS = 20.0
"""Minimum ratio of a pause to the duration of the previous round; a node may have millions of blobs."""
MAX_PAUSE_S = 300.0
EXPORTS_PER_ROUND = 512
STORE_DELETIONS_PER_ROUND = 1024
"""Maximum deletions per run and round in a shared store, since they block the run's next upload."""

_log = logging.getLogger(__name__)


class Collector:
    """The background garbage collector for blobs. See ``Blobs`` for the arguments."""

    def __init__(
        self,
        disk: Disk,
        needed: Roots,
        *,
        stores: RunStores,
        fetcher: Fetcher,
        state: Callable[[], ClusterState],
        leads: Callable[[], bool],
        confirm: Callable[[], Awaitable[object]],
        monotonic: Callable[[], float],
    ) -> None:
        self._disk, self._roots, self._stores, self._fetcher = disk, needed, stores, fetcher
        self._state, self._leads = state, leads
        self._confirm, self._monotonic = confirm, monotonic
        self._marked: tuple[set[str], set[str]] = (set(), set())
        """The trees that were needed in the last round, and their blobs."""
        self.tasks: list[asyncio.Task[None]] = []
        self.deleted = 0

    def start(self) -> None:
        """Start separate collection loops for disk and stores, so a hung store cannot make the disk fill up."""
        self.tasks = [
            asyncio.create_task(self._repeat(self.clean_disk), name="blobs on disk"),
            asyncio.create_task(self._repeat(self.clean_stores), name="blobs in stores"),
        ]

    async def stop(self) -> None:
        await cancel_all(self.tasks)

    async def _repeat(self, clean: Callable[[], Awaitable[None]]) -> None:
        took_s = 0.0
        while True:
            await asyncio.sleep(min(MAX_PAUSE_S, max(ROUND_INTERVAL_S, PAUSE_PARTS * took_s)))
            began_s = self._monotonic()
            try:
                await clean()
            except Unavailable as error:
                _log.debug("no blobs are collected for now: %s", error)
                continue
            except Exception:  # one failed round must not end collection
                _log.exception("blobs could not be collected")
            took_s = self._monotonic() - began_s

    async def clean_disk(self) -> None:
        """Run one collection round on this node's disk."""
        disk = self._disk
        if listing := await disk.run(disk.blobs.listing):
            await self._confirm()
        await self._export_removed()
        state = self._state()
        trees, superseded = self._roots.scan(state, self._monotonic())
        trees.update(roots.indexes_of(state))
        trees = await disk.run(lambda: set(filter(disk.blobs.has, trees)))
        if trees != self._marked[0]:
            self._marked = (trees, await disk.blobs_of(trees))
        older = await disk.blobs_of(superseded)
        due = disk.garbage.due(listing, self._marked[1], older, self._monotonic())
        listed = [(name, listing[name]) for name in due]
        deleted = await disk.run(disk.blobs.remove_unclaimed, listed)
        self.deleted += deleted

    async def _export_removed(self) -> None:
        disk, kept = self._disk, self._roots
        for job in filter(kept.keeps, kept.to_export(self._state())[:EXPORTS_PER_ROUND]):
            try:
                await disk.run(export_folder, disk.blobs, job)
                is_done = True
            except DistroMLError as error:
                _log.warning("the files of job %s stay blobs for now: %s", job.job_id, error)
                is_done = False
            # If the job was freed during the export, the requested deletion may already have run.
            if not kept.keeps(job):
                await disk.run(remove_export, disk.blobs, job)
            elif is_done:
                kept.note_exported(job, self._state())

    async def clean_stores(self) -> None:
        """Run one collection round in shared stores, unless the cluster was restored and is not yet confirmed."""
        jobs = {job.job_id: job for job in self._state().file_owners()}
        self._stores.retain(jobs)
        if not self._state().may_act_outside:
            return
        failed: set[str] = set()
        for job in jobs.values():
            if self._is_due(job) and job.spec.checkpointing.store not in failed:
                run = self._stores.of(job)
                try:
                    async with run.lock:
                        await self._clean_run(job.job_id, run)
                except Unavailable:
                    raise
                except FilesLost as error:  # the needed blobs are unknown, so delete nothing
                    _log.error("job %s: %s", job.job_id, error)
                    run.finished = job.terminal
                except DistroMLError as error:
                    _log.warning("old files of job %s stay for now: %s", job.job_id, error)
                    failed.add(job.spec.checkpointing.store)

    def _is_due(self, job: Job) -> bool:
        if not (job.spec.script or job.folder) or not roots.is_shared(job):
            return False
        if job.terminal:
            return self._leads() and not self._stores.of(job).finished
        return self._stores.is_used(job)

    async def _clean_run(self, job_id: str, run: RunStore) -> None:
        listing = await run.listing()
        await self._confirm()
        if (job := self._state().file_owner(job_id)) is None or not self._state().may_act_outside:
            return
        if job.terminal and job.is_storing:  # a node uploads blobs that no commit names yet
            return
        leased = () if job.terminal else self._roots.leased(self._monotonic())
        needed = await self._disk.blobs_of(leased)
        for name in roots.folder_of(job):
            tree = await self._fetcher.tree(name, self._fetcher.search(name, job))
            needed.update(tree.blobs, [name])
        unneeded = [
            run.path(node, name)
            for node, names in listing.items()
            if job.terminal or node == self._disk.node
            for name in names - needed
            if run.may_delete(run.path(node, name))
        ]
        due = run.garbage.due_in_store(unneeded, self._monotonic())[:STORE_DELETIONS_PER_ROUND]
        await run.delete(due)
        self.deleted += len(due)
        if job.terminal and not unneeded:
            await run.remove_unfinished()
            run.finished = True
