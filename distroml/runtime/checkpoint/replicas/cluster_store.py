"""A cluster-wide view of the ``local`` store, made of the checkpoint directories of all nodes.

A write completes once the file is on this node and on as many peers as the job requires. A read uses the local file, or
else any peer that has it; verification is left to the reader. Each node deletes and cleans up its own files.

As with every store, the methods block. Requests to peers run in the event loop, so the methods must not be called from
its thread.
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Coroutine, Sequence
from typing import Any, TypeVar

from distroml.common.lru import put_newest
from distroml.errors import StoreError
from distroml.runtime.checkpoint.replicas.exchange import Exchange
from distroml.runtime.checkpoint.replicas.local import LocalReplicas
from distroml.runtime.checkpoint.replicas.replication import Replicator
from distroml.runtime.checkpoint.replicas.wire import ABSENT, MAX_PATHS, File, check_file, job_of
from distroml.runtime.storage.peers import placement
from distroml.runtime.storage.peers.messages import CHUNK_BYTES
from distroml.runtime.storage.peers.rpc import RpcError
from distroml.runtime.storage.stores.interface import (
    ORPHAN_AGE_S,
    Buffer,
    MissingFile,
    Stored,
)

MAX_KNOWN = 1024
"""Maximum number of files whose location is cached."""
MAX_FAILURES = 8
"""Number of failed peer requests after which a read is abandoned."""
MAX_LISTED = 1_000_000
"""Maximum number of paths accepted in one peer's listing."""

_T = TypeVar("_T")


class ClusterStore:
    """A ``CheckpointStore`` over the files of all reachable nodes. Call ``start`` in the event loop first."""

    def __init__(self, own: LocalReplicas, exchange: Exchange, keeper: Replicator) -> None:
        self._own, self._exchange, self._keeper = own, exchange, keeper
        self._loop: asyncio.AbstractEventLoop | None = None
        self._known: dict[str, tuple[str, int]] = {}
        """Cache of a peer that has each file, and the file's size on that peer."""

    def start(self) -> None:
        """Start accepting calls from other threads."""
        self._loop = asyncio.get_running_loop()

    # --- local first, then peers ---

    def put_if_absent(self, path: str, parts: Sequence[Buffer]) -> Stored:
        stored = self._own.store.put_if_absent(path, parts)
        if stored.created or stored.sha256 == _sha256(parts):
            file = check_file(File(path, stored.sha256, stored.size_bytes))
            self._in_loop(self._keeper.keep(file, job_of(path)))
        return stored

    def read(self, path: str, offset: int = 0, length: int | None = None) -> bytes:
        try:
            return self._own.store.read(path, offset, length)
        except MissingFile:
            return self._in_loop(self._read(path, offset, length))

    def read_into(self, path: str, target: memoryview, offset: int = 0) -> int:
        try:
            return self._own.store.read_into(path, target, offset)
        except MissingFile:
            data = self._in_loop(self._read(path, offset, len(target)))
        target[: len(data)] = data
        return len(data)

    def size(self, path: str) -> int:
        try:
            return self._own.store.size(path)
        except MissingFile:
            return self._in_loop(self._holder(path))[1]

    def list(self, directory: str) -> list[str]:
        """List the files under ``directory`` on all reachable nodes."""
        own = self._own.store.list(directory)
        return sorted({*own, *self._in_loop(self._listings(directory))})

    # --- local only ---

    def delete(self, path: str) -> None:
        self._own.store.delete(path)

    def put_latest(self, path: str, data: bytes) -> None:
        self._own.store.put_latest(path, data)

    def health(self) -> None:
        self._own.store.health()

    def remove_orphans(self, directory: str, now: float, min_age_s: float = ORPHAN_AGE_S) -> int:
        return self._own.store.remove_orphans(directory, now, min_age_s)

    # --- requests to peers ---

    def _in_loop(self, work: Coroutine[Any, Any, _T]) -> _T:
        if self._loop is None:
            work.close()
            raise StoreError("The checkpoint store is not open yet.")
        return asyncio.run_coroutine_threadsafe(work, self._loop).result()

    async def _holder(self, path: str) -> tuple[str, int]:
        """Return a peer that has the file, and the file's size.

        Raises:
            MissingFile: no reachable peer has the file.
        """
        problems: list[str] = []
        peers = placement.order(path, self._exchange.connected())
        if path in self._known:
            known = self._known[path][0]
            peers.sort(key=lambda peer: peer != known)
        for peer in peers:
            try:
                part = await self._exchange.read(peer, path, 0, 0)
            except RpcError as error:
                problems.append(error.detail)
                continue
            if part.size_bytes != ABSENT:
                put_newest(self._known, path, (peer, part.size_bytes), MAX_KNOWN)
                return self._known[path]
        why = f" ({'; '.join(problems)})" if problems else ""
        raise MissingFile(
            f"The checkpoint store has no file {path!r} on any node that can be reached{why}.",
            path=path,
        )

    async def _read(self, path: str, offset: int, length: int | None) -> bytes:
        peer, size_bytes = self._known.get(path) or await self._holder(path)
        end = size_bytes if length is None else min(offset + length, size_bytes)
        parts, failures = [], 0
        while offset < end:
            try:
                part = await self._exchange.read(peer, path, offset, min(CHUNK_BYTES, end - offset))
                if part.size_bytes == ABSENT:
                    raise RpcError(f"Node '{peer}' has no {path} any more.")
            except RpcError as error:
                failures += 1
                if failures >= MAX_FAILURES:
                    raise StoreError(f"{path} cannot be read: {error.detail}", path=path) from None
                self._known.pop(path, None)
                peer, size_bytes = await self._holder(path)
                end = min(end, size_bytes)
                continue
            if not part.data:
                self._known.pop(path, None)
                break  # the file has shrunk; the caller detects the short read
            parts.append(part.data)
            offset += len(part.data)
        return b"".join(parts)

    async def _listings(self, directory: str) -> set[str]:
        listed = await asyncio.gather(
            *(self._listing(peer, directory) for peer in self._exchange.connected())
        )
        return {path for paths in listed for path in paths}

    async def _listing(self, peer: str, directory: str) -> Sequence[str]:
        paths: list[str] = []
        try:
            while len(paths) < MAX_LISTED:
                page = await self._exchange.listing(peer, directory, paths[-1] if paths else "")
                paths += page
                if len(page) < MAX_PATHS or page[-1] <= page[0]:
                    break
        except RpcError as error:
            raise StoreError(f"The store cannot be listed: {error.detail}") from None
        return paths


def _sha256(parts: Sequence[Buffer]) -> str:
    digest = hashlib.sha256()
    for part in parts:
        digest.update(part)
    return digest.hexdigest()
