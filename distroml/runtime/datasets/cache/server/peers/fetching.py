"""Fetches chunks from other nodes' caches. Runs in the node's event loop and does disk I/O in threads.

The bucket is always available as a fallback, so timeouts are short and every failure counts as a cache miss.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import islice

from distroml.common.backoff import Backoff
from distroml.common.lru import put_newest
from distroml.consensus.state import ClusterState
from distroml.model.levels import Feature
from distroml.runtime.datasets.cache.disk_cache import DiskCache
from distroml.runtime.datasets.cache.server.peers.exchange import ChunkExchange
from distroml.runtime.datasets.cache.server.peers.selection import MAX_ASKED, choose, to_ask
from distroml.runtime.datasets.cache.server.peers.wire import MAX_HASHES, Stage
from distroml.runtime.datasets.stores.direct import has_hash
from distroml.runtime.storage.peers.messages import CHUNK_BYTES
from distroml.runtime.storage.peers.rpc import Links, RpcError

REPLY_TIMEOUT_S = 1.0
"""The timeout of a status query. A chunk read gets twice this, including queueing, plus time for its size."""
LEAST_BYTES_PER_S = 8 * 1024**2
PENALTY_S = 15.0
"""How long a peer is avoided after it was too slow, or sent wrong bytes."""
FOLLOW_S = 10.0
"""How long to wait for a chunk that another node is fetching."""
POLL_BACKOFF = Backoff(first_s=0.005, limit_s=0.2)
PAUSE_FOR_EACH_NODE_S = 0.001
"""The pause before querying a peer again after a miss, per node in the cluster.

This limits a voter, which all learners may query, to a thousand requests per second.
"""
LONGEST_QUEUE_S = 0.1
"""The longest wait for a paused peer. Peers that are paused for longer are skipped."""
TURN_S = 0.1
"""How long the same subset of a large cluster's peers is queried, so that requests to them can be batched."""
READS_PER_PEER = 4
"""The maximum number of concurrent reads from a peer, which bounds the delay of reports that share the link."""
DISK_THREADS = 4
MAX_DISK_READS = 64

_log = logging.getLogger(__name__)


@dataclass(slots=True)
class _Peer:
    waiting: dict[bytes, asyncio.Future[Stage]] = field(default_factory=dict)
    """Pending status queries by chunk. They are sent in batches, one batch at a time."""
    asking: asyncio.Task[None] | None = None
    next_s: float = 0.0
    """The earliest monotonic time at which the peer may be queried."""
    reads: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(READS_PER_PEER))


class Peers:
    """Fetches chunks from other nodes, and serves this node's cached chunks to them.

    ``is_possible`` and ``finished`` may be called from any thread.
    """

    def __init__(
        self, node: str, links: Links, cache: DiskCache, state: Callable[[], ClusterState]
    ) -> None:
        self._node, self._links, self._cache, self._state = node, links, cache, state
        self.exchange = ChunkExchange(links)
        self._peers: dict[str, _Peer] = {}
        """The connected peers by name."""
        self._helpful: dict[str, None] = {}
        self._stages: dict[bytes, Stage] = {}
        self._disk = ThreadPoolExecutor(DISK_THREADS, thread_name_prefix="chunks-for-peers")
        self._disk_reads = 0

    def start(self) -> None:
        self.exchange.start(self)
        self._links.on_link(self._on_link)
        for name in self.exchange.connected():
            self._on_link(name, True)

    async def stop(self) -> None:
        peers, self._peers = self._peers, {}
        asking = [peer.asking for peer in peers.values() if peer.asking]
        for task in asking:
            task.cancel()
        await asyncio.gather(*asking, return_exceptions=True)
        await self.exchange.stop()
        self._disk.shutdown(wait=False, cancel_futures=True)

    @property
    def is_possible(self) -> bool:
        """Whether a peer is connected and the cluster's level supports exchanging chunks."""
        return bool(self._peers) and self._state().level >= Feature.DATASET_PEERS

    async def find(self, digest: bytes, size_bytes: int, content_hash: bytes = b"") -> bytes | None:
        """Fetch and verify a chunk from a peer, or return None if the caller must fetch it from the bucket.

        After a result of None, other nodes wait for the caller's fetch until it calls ``finished``.

        Args:
            content_hash: the hash to verify, if it differs from the cache key ``digest``.
        """
        expected = content_hash or digest
        deadline_s, pause_s = time.monotonic() + FOLLOW_S, POLL_BACKOFF.first_s
        tried: set[str] = set()
        self._stages[digest] = Stage.LOOKING
        while time.monotonic() < deadline_s:
            reported = {name: self._request_stage(name, digest) for name in self._candidates(tried)}
            choice = choose(self._node, digest, await _replies(reported))
            if choice.stage is Stage.FETCHING:
                break
            self._stages[digest] = choice.stage
            if not choice.holders:
                await asyncio.sleep(pause_s)
                pause_s = POLL_BACKOFF.after(pause_s)
            elif (
                data := await self._read(choice.holders[0], digest, size_bytes, expected)
            ) is not None:
                return data
            tried.update(choice.holders[:1])
        self._stages[digest] = Stage.FETCHING
        return None

    def finished(self, digest: bytes) -> None:
        """Stop advertising a chunk passed to ``find`` as in progress, because it is now cached or its fetch failed."""
        self._stages.pop(digest, None)

    # --- requesting ---

    def _candidates(self, tried: set[str]) -> list[str]:
        now_s, nodes = time.monotonic(), self._state().nodes
        available = [
            name
            for name, peer in self._peers.items()
            if peer.next_s <= now_s + LONGEST_QUEUE_S and name not in tried
            if name in nodes and nodes[name].slots
        ]
        return to_ask(available, list(self._helpful), int(now_s / TURN_S))

    def _request_stage(self, name: str, digest: bytes) -> asyncio.Future[Stage]:
        peer = self._peers[name]
        if peer.asking is None or peer.asking.done():
            peer.asking = asyncio.create_task(self._ask_in_batches(name, peer))
        return peer.waiting.setdefault(digest, asyncio.get_running_loop().create_future())

    async def _ask_in_batches(self, name: str, peer: _Peer) -> None:
        try:
            while peer.waiting and (pause_s := peer.next_s - time.monotonic()) <= LONGEST_QUEUE_S:
                await asyncio.sleep(pause_s)
                hashes = list(islice(peer.waiting, MAX_HASHES))
                async with asyncio.timeout(REPLY_TIMEOUT_S):
                    stages = await self.exchange.stages(name, hashes)
                for digest, stage in zip(hashes, stages, strict=True):
                    peer.waiting.pop(digest).set_result(stage)
                if any(stages):
                    put_newest(self._helpful, name, None, MAX_ASKED)
                if Stage.HELD not in stages:
                    _pause(peer, PAUSE_FOR_EACH_NODE_S * len(self._state().nodes))
        except (RpcError, TimeoutError):
            _penalize(name, peer, "does not respond")
        finally:
            while peer.waiting:
                peer.waiting.popitem()[1].set_result(Stage.NONE)

    async def _read(
        self, name: str, digest: bytes, size_bytes: int, expected: bytes
    ) -> bytes | None:
        if (peer := self._peers.get(name)) is None:
            return None
        parts = []
        try:
            async with (
                asyncio.timeout(2 * REPLY_TIMEOUT_S + size_bytes / LEAST_BYTES_PER_S),
                peer.reads,
            ):
                for offset in range(0, size_bytes, CHUNK_BYTES):
                    part = await self.exchange.read(name, digest, offset, CHUNK_BYTES)
                    if part is None:
                        return None
                    parts.append(part)
        except (RpcError, TimeoutError):
            _penalize(name, peer, "is too slow")
            return None
        data = await asyncio.to_thread(_verified, parts, expected)
        if data is None:
            _penalize(name, peer, "has a damaged chunk")
        return data

    def _on_link(self, name: str, up: bool) -> None:
        if up:
            self._peers.setdefault(name, _Peer())
        else:
            self._peers.pop(name, None)

    # --- serving ---

    def stage(self, digest: bytes) -> Stage:
        # Read the stage first: a chunk is added to the cache before its stage is removed.
        stage = self._stages.get(digest, Stage.NONE)
        return Stage.HELD if digest in self._cache else stage

    async def part(self, digest: bytes, offset: int, length: int) -> bytes | None:
        if self._disk_reads >= MAX_DISK_READS:
            return None
        self._disk_reads += 1
        try:
            loop = asyncio.get_running_loop()
            return await loop.run_in_executor(self._disk, self._cache.part, digest, offset, length)
        finally:
            self._disk_reads -= 1


async def _replies(queries: dict[str, asyncio.Future[Stage]]) -> dict[str, Stage]:
    """Collect the peers' responses until all have arrived or one peer reports that it has the chunk."""
    reported: dict[str, Stage] = {}
    while len(reported) < len(queries) and Stage.HELD not in reported.values():
        pending = [reply for name, reply in queries.items() if name not in reported]
        await asyncio.wait(pending, return_when=asyncio.FIRST_COMPLETED)
        reported = {name: reply.result() for name, reply in queries.items() if reply.done()}
    return reported


def _verified(parts: list[bytes], digest: bytes) -> bytes | None:
    data = b"".join(parts)
    return data if has_hash(data, digest) else None


def _pause(peer: _Peer, pause_s: float) -> None:
    peer.next_s = max(peer.next_s, time.monotonic() + pause_s)


def _penalize(name: str, peer: _Peer, why: str) -> None:
    _log.info("datasets: node %s %s; it is not asked for %.0f s", name, why, PENALTY_S)
    _pause(peer, PENALTY_S)
