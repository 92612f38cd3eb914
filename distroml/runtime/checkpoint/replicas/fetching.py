"""Fetches one checkpoint file from any node that has it, and stores it verified and durable under its name.

If a holder fails midway, the next one continues from the first missing byte. One that sends wrong
bytes is logged, asked to verify its copy, and not used again for this file.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncGenerator, Collection, Iterable, Mapping, Sequence
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial

from distroml.common.tasks import cancel_all
from distroml.errors import StoreError
from distroml.runtime.checkpoint.format.manifest import MAX_MANIFEST_BYTES
from distroml.runtime.checkpoint.replicas.arriving import ContentMismatch, IncomingFile
from distroml.runtime.checkpoint.replicas.exchange import Exchange
from distroml.runtime.checkpoint.replicas.local import LocalReplicas
from distroml.runtime.checkpoint.replicas.wire import ABSENT, MAX_FILES, File
from distroml.runtime.storage.peers.download import (
    MAX_PROBLEMS,
    WINDOW,
    BadCopy,
    MissingCopy,
    failover,
    read_chunks,
)
from distroml.runtime.storage.peers.messages import CHUNK_BYTES
from distroml.runtime.storage.peers.rpc import RpcError
from distroml.runtime.storage.stores.interface import Staged

FETCHES = 4
"""Maximum number of concurrent downloads.

Together with ``WINDOW``, this limits how much data can be queued ahead of a report on a link to a peer.
"""
ROUNDS = 2
"""The number of passes over all peers without progress after which a download fails."""
ENOUGH_S = 2.0
"""The time after which a search for a file stops waiting for slow peers, if another peer has the file."""
RETRY_S = 1.0
MAX_FETCHING = 4096
"""Maximum number of running and queued downloads."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class _Peer:
    """A peer node, wrapped as a download ``Source``."""

    node: str
    exchange: Exchange
    read_bytes: int

    async def read_range(self, name: str, offset: int, length: int) -> bytes | None:
        part = await self.exchange.read(self.node, name, offset, length)
        return None if part.size_bytes == ABSENT else part.data


class NoGoodCopy(StoreError):
    """No node that can be reached has an intact copy of the file.

    Args:
        without: nodes that reported that they do not have it, or sent wrong bytes. Any other one may
            have it.
    """

    def __init__(self, detail: str, path: str, without: Iterable[str] = ()) -> None:
        super().__init__(detail, path=path)
        self.without = frozenset(without)


class Fetcher:
    """Downloads checkpoint files from peers. Concurrent requests for a file share one download."""

    def __init__(self, own: LocalReplicas, exchange: Exchange) -> None:
        self._own, self._exchange = own, exchange
        self._places = asyncio.Semaphore(FETCHES)
        self._under_way: dict[tuple[File, bool], asyncio.Task[None]] = {}
        self.counts = {"fetched": 0, "failed": 0, "broken": 0}
        """Number of files that were fetched or could not be, and of peers' copies with wrong bytes."""

    async def stop(self) -> None:
        """Stop all fetching."""
        await cancel_all(self._under_way.values())

    async def sizes(
        self,
        files: Iterable[File],
        sources: Collection[str] = (),
        *,
        enough_s: float | None = None,
    ) -> dict[File, dict[str, int]]:
        """Return each file's size on each peer that responds, or ``ABSENT`` if the peer has no matching copy.

        Args:
            sources: the peers to query; if empty, all connected peers.
            enough_s: after this many seconds, stop waiting once every file has been found on some peer. If None, wait
                for all peers.
        """
        wanted = tuple(files)
        by_file: dict[File, dict[str, int]] = {file: {} for file in wanted}

        async def ask(peer: str) -> None:
            for begin in range(0, len(wanted), MAX_FILES):
                part = wanted[begin : begin + MAX_FILES]
                try:
                    sizes = await self._exchange.holds(peer, part)
                except RpcError as error:
                    _log.debug("copies: %s", error)
                    return
                for file, size in zip(part, sizes, strict=True):
                    by_file[file][peer] = size

        waiting = {
            asyncio.create_task(ask(peer))
            for peer in self._exchange.connected()
            if not sources or peer in sources
        }
        try:
            if waiting:
                _, waiting = await asyncio.wait(waiting, timeout=enough_s)
            while waiting and not all(map(_is_somewhere, by_file.values())):
                _, waiting = await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await cancel_all(waiting)
        return by_file

    async def fetch(
        self, file: File, sources: Collection[str] = (), *, replace: bool = False
    ) -> None:
        """Download ``file`` unless this node already has it.

        Args:
            sources: the peers that have the file. If empty, all peers are queried.
            replace: download without checking the local copy, which is known to be corrupt, and overwrite it.

        Raises:
            NoGoodCopy: no peer delivered an intact copy, or too many downloads are pending.
            StoreError: the file cannot be written locally.
        """
        key = (file, replace)
        task = self._under_way.get(key)
        if task is None:
            if len(self._under_way) >= MAX_FETCHING:
                raise NoGoodCopy(
                    f"{file.path} cannot be fetched: {MAX_FETCHING} other fetches are pending.",
                    file.path,
                )
            task = asyncio.create_task(self._fetch(file, tuple(sources), replace))
            self._under_way[key] = task
            task.add_done_callback(partial(self._ended, key))
        await asyncio.shield(task)

    def _ended(self, key: tuple[File, bool], task: asyncio.Task[None]) -> None:
        del self._under_way[key]
        if not task.cancelled() and (error := task.exception()) is not None:
            self.counts["failed"] += 1
            _log.debug("copies: %s", error)

    async def _fetch(self, file: File, sources: tuple[str, ...], replace: bool) -> None:
        async with self._places:
            if not replace and await self._own.run(partial(self._own.size, file)) != ABSENT:
                return
            reported = dict.fromkeys(sources, file.size_bytes)
            if not sources or file.size_bytes is None:
                reported = dict((await self.sizes([file], sources, enough_s=ENOUGH_S))[file])
            without = {peer for peer, size in reported.items() if size == ABSENT}
            holders = [
                peer for peer in reported if peer in set(self._exchange.connected()) - without
            ]
            random.SystemRandom().shuffle(holders)
            if not holders:
                raise NoGoodCopy(
                    f"No node that can be reached has {file.path}.", file.path, without
                )
            size_bytes = reported[holders[0]]
            assert size_bytes is not None
            if not file.is_shard and size_bytes > MAX_MANIFEST_BYTES:
                raise NoGoodCopy(
                    f"{file.path} has a reported size of {size_bytes} bytes, which exceeds the limit.",
                    file.path,
                )
            await self._from_any(IncomingFile(file, size_bytes), holders, without, replace)
            self.counts["fetched"] += 1

    async def _from_any(
        self, arriving: IncomingFile, holders: list[str], without: set[str], replace: bool
    ) -> None:
        """Download a file from any of ``holders``; peers with a bad or missing copy move to ``without``."""
        file = arriving.file
        problems: list[str] = []

        async def take(peer: _Peer) -> bool:
            try:
                await self._download(peer, arriving, staged)
            except (ContentMismatch, BadCopy) as error:
                if isinstance(error, MissingCopy):
                    problems.append(f"'{peer.node}' does not have it any more")
                else:
                    self._on_broken(peer.node, file, error)
                    problems.append(f"'{peer.node}' has a broken copy: {error}")
                holders.remove(peer.node)
                without.add(peer.node)
                arriving.rewind()
            return arriving.complete

        arrival = self._own.arrival(arriving)
        staged = await self._own.run(arrival.__enter__)
        try:
            await failover(
                self._rounds(holders, arriving),
                take,
                lambda _, error: problems.append(error.detail),
            )
            if not arriving.complete:
                raise NoGoodCopy(
                    f"No node has a good copy of {file.path}: {'; '.join(problems[-MAX_PROBLEMS:])}",
                    file.path,
                    without,
                )
            await self._own.run(partial(self._own.publish, arriving, staged, replace=replace))
        finally:
            await asyncio.shield(self._own.run(partial(arrival.__exit__, None, None, None)))

    async def _rounds(self, holders: list[str], arriving: IncomingFile) -> AsyncGenerator[_Peer]:
        """Cycle through the remaining ``holders`` until ``ROUNDS`` consecutive rounds make no progress."""
        fruitless = 0
        while holders and fruitless < ROUNDS:
            if fruitless:
                await asyncio.sleep(RETRY_S)  # give a broken link time to reconnect
            before = arriving.at
            for node in [*holders]:
                yield _Peer(node, self._exchange, CHUNK_BYTES)
            fruitless = 0 if arriving.at > before else fruitless + 1

    async def _download(self, peer: _Peer, arriving: IncomingFile, staged: Staged) -> None:
        """Download, write and verify the remaining bytes of a file from one peer."""
        chunks = read_chunks(
            peer, arriving.file.path, arriving.at, arriving.size_bytes, batch=WINDOW
        )
        async with aclosing(chunks):
            async for parts in chunks:
                await self._own.run(partial(_take, arriving, staged, parts))

    def _on_broken(self, peer: str, file: File, error: Exception) -> None:
        self.counts["broken"] += 1
        _log.error("copies: node %s has a broken copy of %s: %s", peer, file.path, error)
        self._exchange.verify_copy(peer, file)


def _is_somewhere(sizes: Mapping[str, int]) -> bool:
    return any(size != ABSENT for size in sizes.values())


def _take(arriving: IncomingFile, staged: Staged, parts: Sequence[bytes]) -> None:
    for data in parts:
        staged.write(arriving.at, data)
        arriving.feed(data)
