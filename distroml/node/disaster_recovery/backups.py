"""Streams backups in the ``backup_file`` format, and pauses garbage collection meanwhile."""

from __future__ import annotations

import asyncio
import contextlib
import io
import shutil
import tempfile
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import aclosing

from distroml import __version__
from distroml.common.pacing import paced
from distroml.consensus.state import ClusterState, decode_state, encode_state
from distroml.errors import DistroMLError, TooManyRequests, Unavailable
from distroml.model import levels
from distroml.model.backup_file import CHUNK_BYTES, HEADER, STATE, Header, Missing, Writer, as_json
from distroml.model.commands.backups import BeginBackup
from distroml.node.disaster_recovery.backup_files import BackupFiles, Members, owners_of_files
from distroml.node.services.history_access import HistoryAccess
from distroml.node.services.parts import Parts

HOLD_S = 120.0
"""How long a ``BeginBackup`` with files pauses garbage collection, allowing for clock skew."""
RENEW_S = 20.0
SPOOL = ".backup"
"""The name of the spool directory. It is inside the store, which has room for checkpoints."""


def check_not_held(state: ClusterState) -> None:
    """Raise Unavailable while a backup is reading files, which makes garbage collectors wait."""
    if abs(time.time() - state.files_read_at) < HOLD_S:
        raise Unavailable("a backup reads the files")


class NodeBackups:
    """The service that streams backups, one at a time. Implements ``http.services.Backups``."""

    def __init__(self, parts: Parts, history: HistoryAccess) -> None:
        self._parts, self._history = parts, history
        self._spool = parts.config.store_dir / SPOOL
        self._busy = False
        shutil.rmtree(self._spool, ignore_errors=True)  # left by a crashed process

    async def archive(
        self, begin: Callable[[], Awaitable[object]], *, with_files: bool
    ) -> AsyncGenerator[bytes]:
        """Yield a backup archive in chunks. Raise TooManyRequests if another is in progress.

        Args:
            begin: awaited before the state is read. It must return only once this node has applied all acknowledged
                writes.
        """
        if self._busy:
            raise TooManyRequests(
                "This node is making a backup already; try again later or at another node."
            )
        self._busy = True
        try:
            await begin()
            state, missing = self._parts.replica.state, Missing()
            header = self._header(state, with_files)
            with tempfile.SpooledTemporaryFile(CHUNK_BYTES) as sums:
                writer = Writer(header.at, sums)
                async with aclosing(self._members(header, state, missing)) as members:
                    async for name, file in members:
                        with file:
                            async for chunk in _in_threads(writer.member(name, file)):
                                yield chunk
                async for chunk in _in_threads(writer.end(missing)):
                    yield chunk
        finally:
            self._busy = False

    def _header(self, state: ClusterState, with_files: bool) -> Header:
        parts = self._parts
        return Header(
            level=state.level,
            version=__version__,
            cluster_id=parts.config.settings.cluster_id,
            node=parts.config.name,
            at=time.time(),
            index=state.index,
            term=parts.raft.status().term,
            timeline=parts.raft.membership.timeline,
            jobs=len(state.jobs),
            with_files=with_files,
        )

    async def _members(self, header: Header, state: ClusterState, missing: Missing) -> Members:
        encoded = await asyncio.to_thread(_encoded, state)
        yield HEADER, io.BytesIO(as_json(header))
        yield STATE, io.BytesIO(encoded)
        if not header.with_files:
            return
        parts, config = self._parts, self._parts.config
        files = BackupFiles(parts.copies, parts.blobs, config.store_dir, self._spool, missing)
        async with aclosing(files):
            # Only active jobs replace their files. They come first, so that garbage collection can resume early.
            holding = asyncio.create_task(self._hold(state), name="backup")
            try:
                for job in owners_of_files(state):
                    if job.terminal:
                        holding.cancel()
                    async for member in files.of_job(job):
                        yield member
            finally:
                holding.cancel()
            async for member in files.of_older_leftovers(state):
                yield member
            async for member in files.of_datasets(state):
                yield member
            async for member in files.of_loose_files(state):
                yield member
            for job in state.jobs.values():
                if job.generation is not None:
                    async for member in files.of_history(job, self._history.files(job.job_id)):
                        yield member

    async def _hold(self, state: ClusterState) -> None:
        """Keep garbage collection paused by proposing ``BeginBackup`` periodically."""
        while levels.knows(state.level, BeginBackup):
            await asyncio.sleep(RENEW_S)
            with contextlib.suppress(DistroMLError):  # nothing is collected without a leader
                await self._parts.proposer.propose(BeginBackup(with_files=True), RENEW_S)


def _encoded(state: ClusterState) -> bytes:
    encoded = encode_state(state, paced)
    if encode_state(decode_state(encoded, paced), paced) != encoded:
        raise DistroMLError(
            "The state is not the same when it is decoded again; please report this."
        )
    return encoded


async def _in_threads(chunks: Iterator[bytes]) -> AsyncIterator[bytes]:
    """Consume a blocking iterator in a thread, joining small chunks to save thread switches."""

    def some() -> bytes:
        buffer = bytearray()
        for chunk in chunks:
            buffer += chunk
            if len(buffer) >= CHUNK_BYTES:
                break
        return bytes(buffer)

    while batch := await asyncio.to_thread(some):
        yield batch
