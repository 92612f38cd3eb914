"""A node's dataset indexes: stored as blob trees, fetched from other nodes, and cached in memory.

A tree may also hold the scans of the dataset's files, which only the registration of the next version needs.
"""

from __future__ import annotations

import asyncio
from importlib.util import find_spec
from typing import TYPE_CHECKING, Final
from weakref import WeakValueDictionary

from distroml.common.lru import Recent
from distroml.common.missing_packages import advice
from distroml.errors import FilesAway, FilesLost, NotBuilt, Unavailable
from distroml.model.datasets.dataset import DatasetVersion
from distroml.model.trees import Entry, tree_of
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.local.directory import MissingBlob
from distroml.runtime.storage.blobs.service import Blobs

if TYPE_CHECKING:
    from distroml.runtime.datasets.index import Index

MAX_CACHED_BYTES: Final = 256 * 1024**2
"""The memory limit for decoded indexes. The most recently used one stays cached regardless of its size."""
_PATH: Final = "index"
_SCANS_PATH: Final = "scans"
_LISTING_PATH: Final = "listing"
_BYTES_PER_NAME: Final = 64
_BYTES_PER_INDEX: Final = 16 * 1024


def can_read_indexes() -> bool:
    """Return whether numpy, which decoding an index needs, is installed. A node without slots may not have it."""
    try:
        return find_spec("numpy") is not None
    except ImportError:
        return False


class Indexes:
    """Stores, replicates and loads dataset indexes on a node.

    Reads may raise ``FilesAway`` and ``FilesLost``. All methods raise ``StoreError`` if this node's disk fails.
    """

    def __init__(self, blobs: Blobs, limit_bytes: int = MAX_CACHED_BYTES) -> None:
        self._blobs, self._disk = blobs, blobs.disk
        self._cached: Recent[str, Index] = Recent(limit_bytes)
        """The decoded indexes by tree name."""
        self._turns: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def index(self, version: DatasetVersion) -> Index:
        """Return the decoded index of a dataset version. Concurrent callers share one fetch.

        Raises:
            NotBuilt: this node has no numpy.
        """
        if not can_read_indexes():
            raise NotBuilt(
                f"Node '{self._blobs.node}' cannot read datasets; ask a node with slots. Here "
                f"{advice(ModuleNotFoundError(name='numpy'))}"
            )
        async with self._turns.setdefault(version.index, asyncio.Lock()):
            if (cached := self._cached.get(version.index)) is not None:
                return cached
            decoded = await asyncio.to_thread(_decoded, await self.encoded(version))
            self._cached.put(version.index, *decoded)
            return decoded[0]

    async def encoded(self, version: DatasetVersion) -> bytes:
        """Return the serialized index of a dataset version, fetching it from another node if necessary."""
        try:
            return await self._read(version.index, _PATH)
        except FilesAway:
            raise FilesAway(
                f"Node '{self._blobs.node}' cannot fetch the index of {version.reference}: no reachable node has a "
                "good copy. Try again when the others are back."
            ) from None
        except FilesLost:
            raise FilesLost(
                f"No good copy of the index of {version.reference} is left on any node. 'distroml dataset add' with the "
                "same files and options makes it again."
            ) from None

    async def scans(self, version: DatasetVersion) -> bytes:
        """Return a version's cached file scans, or empty bytes if unavailable, since rescanning gives the same result."""
        try:
            return await self._read(version.index, _SCANS_PATH)
        except (FilesAway, FilesLost, MissingBlob):
            return b""

    async def store(self, index: Index, scans: bytes = b"") -> str:
        """Store an index durably, replicate it unless this node is the only voter, and return the name of its tree.

        Raises:
            Unavailable: no other node accepted a replica.
        """
        return await self._store(
            {_PATH: await asyncio.to_thread(_encoded, index), _SCANS_PATH: scans}
        )

    async def listing(self, tree: str) -> bytes:
        """Read the list of files of a dataset that a job has opened by path."""
        return await self._read(tree, _LISTING_PATH)

    async def store_listing(self, listing: bytes) -> str:
        """Store and replicate a file listing, and return the name of its tree."""
        return await self._store({_LISTING_PATH: listing})

    async def _store(self, files: dict[str, bytes]) -> str:
        blobs, directory = self._blobs, self._disk.blobs
        entries = []
        for path, data in files.items():
            if data:
                blob = await self._disk.run(directory.put_bytes, data)
                entries.append(Entry(path=path, blob=blob, size_bytes=len(data)))
        name = await self._disk.run(directory.put_tree, tree_of(entries))
        blobs.lease(name)
        if blobs.voters == {blobs.node}:  # the log would be lost with this node anyway
            await self._disk.run(directory.sync)
        elif not (placed := await blobs.replicate(roots.index_root(name), None)).held:
            raise Unavailable(f"No other node takes a copy of the index: {placed.why}")
        return name

    async def _read(self, tree: str, path: str) -> bytes:
        """Read one file of a blob tree, or return empty bytes if the tree has no such file."""
        try:
            return await self._read_once(tree, path)
        except MissingBlob:  # it was damaged and has been dropped; another node may have it
            return await self._read_once(tree, path)

    async def _read_once(self, tree: str, path: str) -> bytes:
        contents = await self._blobs.bring(tree, None, only=path)
        blob = next((entry.blob for entry in contents.entries if entry.path == path), None)
        if blob is None:
            return b""
        return await self._disk.run(lambda: b"".join(self._disk.blobs.chunks(blob)))


def _encoded(index: Index) -> bytes:
    from distroml.runtime.datasets.index import encode

    return encode(index)


def _decoded(data: bytes) -> tuple[Index, int]:
    """Decode an index, and return it with its approximate memory use."""
    from distroml.runtime.datasets.index import decode

    index = decode(data)
    arrays_bytes = index.files.nbytes + index.chunks.nbytes + index.ids.nbytes
    names_bytes = sum(map(len, index.names)) + _BYTES_PER_NAME * len(index.names)
    return index, arrays_bytes + names_bytes + _BYTES_PER_INDEX
