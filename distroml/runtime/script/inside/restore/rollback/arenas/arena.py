"""Crash-consistent storage of one rank's memory snapshots in an in-memory file."""

from __future__ import annotations

import contextlib
import mmap
import os
import pickle
import struct
import zlib
from collections import Counter
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Final

from distroml.common.host.capacity import meminfo
from distroml.common.host.memory import memory_files
from distroml.runtime.script.inside.restore.rollback.plans import Digest, Holding, Label

INDEX_BYTES: Final = 256 * 2**20
"""The size of each of the two index areas at the start of the file. Only written pages use memory."""
ALIGNMENT: Final = 64
_HEADER: Final = struct.Struct("qqI")
"""The header of an index: its serial number, size and checksum."""


@dataclass
class _Index:
    snapshots: dict[Label, Holding] = field(default_factory=dict)
    extents: dict[Digest, tuple[int, int]] = field(default_factory=dict)
    """The offset and the size of each blob."""
    free: dict[int, list[int]] = field(default_factory=dict)
    """The offsets of free extents, by capacity. Tensor sizes repeat in each step, so they are reused exactly."""
    end: int = 2 * INDEX_BYTES


class Arena:
    """A crash-consistent store of one rank's memory snapshots, in an in-memory file.

    One process writes it, and others on its node may read it. It takes ownership of ``descriptor``.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self._memory = mmap.mmap(descriptor, 0)
        for advice in (mmap.MADV_DONTFORK, mmap.MADV_DONTDUMP):
            self._memory.madvise(advice)
        self._serial, self._index = 0, _Index()
        self.reload()

    @classmethod
    def create(cls) -> Arena:
        """Create an empty arena whose address range can hold all of the host's memory."""
        descriptor = memory_files.create("distroml-snapshots")
        os.ftruncate(descriptor, 2 * INDEX_BYTES + 2 * meminfo()["MemTotal"])
        return cls(descriptor)

    @property
    def snapshots(self) -> dict[Label, Holding]:
        """The completely written blobs that this arena holds for each memory snapshot."""
        return self._index.snapshots

    @property
    def held(self) -> set[Digest]:
        return {digest for holding in self.snapshots.values() for digest in holding.blobs}

    def growth_bytes(self, sizes: Iterable[int]) -> int:
        """Return how much more memory the arena would use with new blobs of these sizes."""
        free = self._index.free
        return sum(
            size * max(0, count - len(free.get(size, ())))
            for size, count in Counter(map(_capacity_for, sizes)).items()
        )

    def seal(self) -> memoryview:
        """Return the whole pages with all extents so far. Later extents begin after them."""
        index = self._index
        index.end += -index.end % mmap.PAGESIZE
        return memoryview(self._memory)[2 * INDEX_BYTES : index.end]

    def reload(self) -> None:
        """Load the newer of the two indexes, ignoring one that was only partly written."""
        for area in (0, INDEX_BYTES):
            serial, size, checksum = _HEADER.unpack_from(self._memory, area)
            begin = area + _HEADER.size
            if serial > self._serial and 0 < size <= INDEX_BYTES - _HEADER.size:
                data = self._memory[begin : begin + size]
                if zlib.crc32(data, serial) == checksum:
                    self._serial, self._index = serial, _Index(*pickle.loads(data))

    def still_has(self, label: Label) -> bool:
        """Return whether the writing process has not dropped a snapshot yet."""
        self.reload()
        return label in self.snapshots

    def buffer(self, digest: Digest) -> memoryview:
        """Return a blob's bytes, without a copy."""
        offset, size = self._index.extents[digest]
        return memoryview(self._memory)[offset : offset + size]

    def allocate(self, digest: Digest, size: int) -> memoryview:
        """Return the buffer for a new blob, which becomes valid once ``record`` has listed it."""
        index, capacity = self._index, _capacity_for(size)
        if digest not in index.extents:
            if not index.free.get(capacity):
                index.free.setdefault(capacity, []).append(index.end)
                index.end += capacity
            index.extents[digest] = index.free[capacity].pop(), size
        return self.buffer(digest)

    def rename(self, placeholder: bytes, digest: Digest) -> None:
        """Give its digest to a blob that was allocated before the digest was known. The arena must not hold it yet."""
        extents = self._index.extents
        if digest in extents:
            self._free(digest)
        extents[digest] = extents.pop(placeholder)

    def record(self, label: Label, holding: Holding) -> None:
        """Commit ``holding`` as a further part of the snapshot ``label``."""
        blobs, pieces = self.snapshots.get(label, (set(), {}))
        self.snapshots[label] = Holding(blobs | holding.blobs, pieces | holding.pieces)
        self._commit()

    def drop(self, digests: set[Digest]) -> None:
        """Remove blobs from all snapshots."""
        for holding in self.snapshots.values():
            holding.blobs.difference_update(digests)
        self._commit()

    def retain(self, *labels: Label | None) -> None:
        """Drop all snapshots except ``labels``, and make their space reusable."""
        index = self._index
        index.snapshots = {key: held for key, held in index.snapshots.items() if key in labels}
        for digest in index.extents.keys() - self.held:
            self._free(digest)
        self._commit()

    def absorb(self, other: Arena) -> None:
        """Copy all snapshots from another arena, which no rank has taken over."""
        for label, holding in other.snapshots.items():
            for digest in holding.blobs - self.held:
                data = other.buffer(digest)
                self.allocate(digest, len(data))[:] = data
            self.record(label, holding)

    def clear(self) -> None:
        """Drop all snapshots, and return their memory to the system."""
        self._index = _Index()
        self._commit()
        self._memory.madvise(mmap.MADV_REMOVE, 2 * INDEX_BYTES)

    def close(self) -> None:
        os.close(self.descriptor)
        with contextlib.suppress(BufferError):  # a remaining view unmaps it when it is freed
            self._memory.close()

    def _free(self, digest: Digest) -> None:
        offset, size = self._index.extents.pop(digest)
        self._index.free.setdefault(_capacity_for(size), []).append(offset)

    def _commit(self) -> None:
        index = self._index
        data = pickle.dumps((index.snapshots, index.extents, index.free, index.end))
        if len(data) > INDEX_BYTES - _HEADER.size:
            raise OverflowError(f"{len(index.extents):,} tensors are too many for one rank")
        self._serial += 1
        area = self._serial % 2 * INDEX_BYTES
        self._memory[area + _HEADER.size : area + _HEADER.size + len(data)] = data
        _HEADER.pack_into(
            self._memory, area, self._serial, len(data), zlib.crc32(data, self._serial)
        )


def _capacity_for(size: int) -> int:
    """Round ``size`` up by at most an eighth, so that a blob of varying size can reuse a free extent."""
    unit = max(ALIGNMENT, 1 << max(0, size.bit_length() - 4))
    return -(-size // unit) * unit
