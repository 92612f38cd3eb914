"""Collects the files that a cluster state refers to, from any node, and yields them verified.

Remote files pass through a spool directory, so the local disk needs space for only one file or one batch of blobs at a
time.
"""

from __future__ import annotations

import asyncio
import io
import shutil
from collections.abc import AsyncGenerator, AsyncIterator, Iterable, Iterator, Mapping
from contextlib import aclosing
from functools import partial
from pathlib import Path
from typing import IO

from msgspec.structs import replace

from distroml.common.text.quantities import counted, first_of
from distroml.consensus.accounting import inventory
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, StoreError, Unavailable
from distroml.model import Checkpoint, Job
from distroml.model.backup_file import FILE_NAME, HISTORY, MAX_NAMED, STORE, Missing
from distroml.model.jobs.leftovers import keeps_code
from distroml.runtime.checkpoint.replicas.fetching import Fetcher
from distroml.runtime.checkpoint.replicas.gathering import manifest_file, shard_files
from distroml.runtime.checkpoint.replicas.leftovers import locate
from distroml.runtime.checkpoint.replicas.local import LocalReplicas
from distroml.runtime.checkpoint.replicas.service import ReplicaService
from distroml.runtime.checkpoint.replicas.wire import File
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.local.disk import Disk
from distroml.runtime.storage.blobs.service import Blobs
from distroml.runtime.storage.blobs.transfer.download import Transfer
from distroml.runtime.storage.blobs.transfer.sources import Search

SPOOL_BYTES = 256 * 1024**2
"""The maximum total size of a batch of fetched blobs. A larger blob is fetched alone."""

Members = AsyncGenerator[tuple[str, IO[bytes]]]
"""A stream of archive members, each a name and an open file that the consumer must close."""


def trees_on_disks(job: Job) -> tuple[str, ...]:
    """Return the hashes of the file trees to back up for a job: its code and its working directory.

    A working directory in a shared store is included only while the job is active, because the store keeps no older
    versions of it.
    """
    only_in_store = job.terminal and roots.is_shared(job)
    return (*roots.code_of(job), *(() if only_in_store else roots.folder_of(job)))


def owners_of_files(state: ClusterState) -> list[Job]:
    """Return the jobs that own files, including removed jobs, with active jobs first.

    Code that is no longer stored is cleared from the returned specs.
    """
    owners = (
        job
        if job.job_id in state.jobs or keeps_code(job)
        else replace(job, spec=replace(job.spec, code=None))
        for job in state.file_owners()
    )
    return sorted(owners, key=lambda job: job.terminal)


class BackupFiles:
    """The source of the files for one backup. The caller must call ``aclose``.

    Files that cannot be read are recorded in ``missing``.
    """

    def __init__(
        self, copies: ReplicaService, blobs: Blobs, store_dir: Path, spool: Path, missing: Missing
    ) -> None:
        self._copies, self._blobs, self._missing = copies, blobs, missing
        self._store_dir, self._spool = store_dir, spool
        self._spooled_copies = LocalReplicas(spool)
        self._spooled_blobs = Disk(blobs.node, spool / "blobs")
        self._fetcher = Fetcher(self._spooled_copies, copies.exchange)
        self._given: set[str] = set()
        """The paths and blob names already yielded, since checkpoints and trees can share files."""

    async def aclose(self) -> None:
        await self._fetcher.stop()
        self._spooled_copies.close()
        self._spooled_blobs.close()
        await self._empty_spool()

    async def of_job(self, job: Job) -> Members:
        """Yield the files of a job's checkpoints, code and working directory."""
        async for member in self._checkpoints(job.job_id, inventory.checkpoints_on_disks(job)):
            yield member
        for name in trees_on_disks(job):
            async for member in self._tree(name, job, f"job {job.job_id}"):
                yield member

    async def of_older_leftovers(self, state: ClusterState) -> Members:
        """Yield the checkpoint files of removed jobs for which an older version stored no checkpoint list."""
        for job_id, leftover in inventory.leftovers_without_list(state).items():
            reachable = {self._blobs.node, *self._copies.exchange.connected()}
            try:
                location = await locate(
                    self._copies.store, job_id, leftover, state.nodes, reachable
                )
            except StoreError as error:
                self._missing.add(f"removed job {job_id}: {error}")
                continue
            if location.may_be_on:
                nodes = first_of(list(location.may_be_on), MAX_NAMED)
                self._missing.add(
                    f"removed job {job_id}: some of its checkpoints can only be on {nodes}"
                )
            async for member in self._checkpoints(job_id, location.checkpoints):
                yield member

    async def of_datasets(self, state: ClusterState) -> Members:
        """Yield the files of all dataset indexes."""
        for name in roots.indexes_of(state):
            async for member in self._tree(name, None, f"the dataset index {name[:12]}"):
                yield member

    async def of_loose_files(self, state: ClusterState) -> Members:
        """Yield the replicated loose files (files that no checkpoint or commit covers).

        Loose files that exist on only one node are recorded as missing.
        """
        for name, loose in state.loose.items():
            if loose.tree:
                async for member in self._tree(loose.tree, None, f"the loose files {name}"):
                    yield member
        descriptions = [
            f"{loose.directory.path} on {loose.node}; 'distroml storage copy {name}' adds it to later backups"
            for name, loose in inventory.only_copies(state).items()
        ]
        if (more := len(descriptions) - MAX_NAMED) > 0:
            descriptions[MAX_NAMED:] = [f"{more:,} more, which 'distroml storage ls --loose' shows"]
        self._missing.only_copies = descriptions

    async def of_history(self, job: Job, files: AsyncIterator[tuple[str, bytes]]) -> Members:
        """Yield a job's metric and log files as archive members."""
        try:
            async for file_name, content in files:
                if FILE_NAME.match(name := f"{HISTORY}/{job.job_id}/{file_name}"):
                    yield name, io.BytesIO(content)
        except (StoreError, Unavailable) as error:
            self._missing.add(f"job {job.job_id}, history: {error}")

    async def _checkpoints(self, job_id: str, checkpoints: Iterable[Checkpoint]) -> Members:
        for checkpoint in checkpoints:
            try:
                manifest = await self._copies.gatherer.manifest(checkpoint, patience_s=0.0)
                for file in (manifest_file(checkpoint), *shard_files(checkpoint, manifest)):
                    if file.path not in self._given:
                        yield f"{STORE}/{file.path}", await self._checkpoint_file(file)
                        self._given.add(file.path)
            except (StoreError, OSError) as error:
                self._missing.add(f"job {job_id}, checkpoint of step {checkpoint.step}: {error}")

    async def _checkpoint_file(self, file: File) -> IO[bytes]:
        own = self._copies.own
        try:
            if not await own.run(partial(own.damage, file)):
                return await _opened(self._store_dir / file.path)
        except (StoreError, OSError):
            pass  # fall back to another node's replica
        await self._empty_spool()
        await self._fetcher.fetch(file)
        return await _opened(self._spool / file.path)

    async def _tree(self, name: str, job: Job | None, owner: str) -> Members:
        if name in self._given:
            return
        disk, search = self._blobs.disk, self._blobs.fetcher.search(name, job)
        try:
            tree = await self._blobs.fetcher.tree(name, search)
            elsewhere: dict[str, int] = {}
            for blob, size_bytes in (tree.blobs | {name: 0}).items():
                if blob in self._given:
                    continue
                if await disk.run(disk.blobs.verify, blob):
                    yield await self._blob(disk, blob)
                else:
                    elsewhere[blob] = size_bytes
            problem = ""
            for sizes in _batches(elsewhere):
                try:
                    await self._fetch(sizes, search)
                except DistroMLError as error:  # the other files are still worth having
                    problem = str(error)
                spooled = self._spooled_blobs
                for blob in sizes:
                    if await spooled.run(spooled.blobs.has, blob):
                        yield await self._blob(spooled, blob)
            if missing_count := len(elsewhere.keys() - self._given):
                self._missing.add(f"{owner}, {counted(missing_count, 'file')}: {problem}")
        except (DistroMLError, OSError) as error:
            self._missing.add(f"{owner}: {error}")

    async def _fetch(self, sizes: Mapping[str, int], search: Search) -> None:
        await self._empty_spool()
        async with aclosing(Transfer(self._spooled_blobs, sizes)) as transfer:
            await search.ask(next(iter(sizes)), transfer.take_from, lambda: "some of its files")

    async def _blob(self, disk: Disk, name: str) -> tuple[str, IO[bytes]]:
        file = await _opened(disk.blobs.path(name))
        self._given.add(name)
        return f"{STORE}/blobs/{name}", file

    async def _empty_spool(self) -> None:
        await asyncio.to_thread(shutil.rmtree, self._spool, ignore_errors=True)


async def _opened(path: Path) -> IO[bytes]:
    return await asyncio.to_thread(lambda: path.open("rb"))


def _batches(sizes: Mapping[str, int]) -> Iterator[dict[str, int]]:
    batch: dict[str, int] = {}
    total_bytes = 0
    for name, size_bytes in sizes.items():
        if batch and total_bytes + size_bytes > SPOOL_BYTES:
            yield batch
            batch, total_bytes = {}, 0
        batch[name] = size_bytes
        total_bytes += size_bytes
    if batch:
        yield batch
