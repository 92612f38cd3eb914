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
from itertools import chain
from typing import Final

from distroml.common.host.capacity import meminfo
from distroml.common.host.memory import memory_files
from distroml.runtime.script.inside.restore.rollback.plans import Digest, Holding, Label

INDEX_BYTES: Final = 256 * 2**20
"""The size of each of the two index areas at the start of the file. Only written pages use memory."""
ALIGNMENT: Final = 64
_BLOBS: Final = 2 * INDEX_BYTES
_HEADER: Final = struct.Struct("qqI")
"""The header of an index: its serial number, size and checksum."""


@dataclass
class _Index:
    snapshots: dict[Label, Holding] = field(default_factory=dict)
    extents: dict[Digest, tuple[int, int]] = field(default_factory=dict)
    """The offset and the size of each blob."""
    free: dict[int, list[int]] = field(default_factory=dict)
    """The offsets of free extents, by capacity, which is negated for guests. Tensor sizes repeat in each step."""
    end: int = _BLOBS
    """The end of the rank's own extents."""


class Arena:
    """A crash-consistent store of one rank's memory snapshots, in an in-memory file.

    One process writes it, and others on its node may read it. It takes ownership of ``descriptor``.

    The rank's own blobs lie at the start of the file. **Guests**, the copies of other nodes' blobs, grow down from its
    end, so that the pages which a device writes can be pinned without them.
    """

    def __init__(self, descriptor: int) -> None:
        self.descriptor, self._inode = descriptor, os.fstat(descriptor).st_ino
        self._memory = mmap.mmap(descriptor, 0)
        for advice in (mmap.MADV_DONTFORK, mmap.MADV_DONTDUMP):
            self._memory.madvise(advice)
        self._serial, self._index = 0, _Index()
        self._guests: int | None = None
        """The offset of the lowest guest's extent, if it is known."""
        self.ready_bytes = 0
        """How much of the own pages this process has had the kernel allocate and map ahead of their use."""
        self.reload()

    @classmethod
    def create(cls) -> Arena:
        """Create an empty arena whose address range can hold all of the host's memory."""
        descriptor = memory_files.create("distroml-snapshots")
        os.ftruncate(descriptor, _BLOBS + 2 * meminfo()["MemTotal"])
        return cls(descriptor)

    @property
    def snapshots(self) -> dict[Label, Holding]:
        """The completely written blobs that this arena holds for each memory snapshot."""
        return self._index.snapshots

    @property
    def held(self) -> set[Digest]:
        return {digest for holding in self.snapshots.values() for digest in holding.blobs}

    @property
    def version(self) -> tuple[int, int]:
        """The file, and the number of its indexes so far. Each writer adds one before it changes anything else."""
        return self._inode, self._serial

    @property
    def own_bytes(self) -> int:
        """The size of the rank's own extents, including free ones."""
        return self._index.end - _BLOBS

    def own_bytes_with(self, sizes: Iterable[int]) -> int:
        """Return what ``own_bytes`` would be with new blobs of these sizes."""
        return self.own_bytes + self._lacking_bytes(map(_capacity_for, sizes))

    def growth_bytes(self, sizes: Iterable[int], guests: Iterable[int] = ()) -> int:
        """Return how much more memory the arena would use with new blobs and guests of these sizes."""
        own = max(0, self.own_bytes_with(sizes) - max(self.own_bytes, self.ready_bytes))
        return own + self._lacking_bytes(-_capacity_for(size) for size in guests)

    def own_pages(self, size: int) -> memoryview:
        """Return the whole pages that have the first ``size`` bytes of the rank's own extents, present or future."""
        return memoryview(self._memory)[_BLOBS : _BLOBS + size + -size % mmap.PAGESIZE]

    def reload(self) -> None:
        """Load the newer of the two indexes, ignoring one that was only partly written."""
        for area in (0, INDEX_BYTES):
            serial, size, checksum = _HEADER.unpack_from(self._memory, area)
            begin = area + _HEADER.size
            if serial > self._serial and 0 < size <= INDEX_BYTES - _HEADER.size:
                data = self._memory[begin : begin + size]
                if zlib.crc32(data, serial) == checksum:
                    self._serial, self._index = serial, _Index(*pickle.loads(data))
                    self._guests = None

    def still_has(self, label: Label) -> bool:
        """Return whether the writing process has not dropped a snapshot yet."""
        self.reload()
        return label in self.snapshots

    def buffer(self, digest: Digest) -> memoryview:
        """Return a blob's bytes, without a copy."""
        offset, size = self._index.extents[digest]
        return memoryview(self._memory)[offset : offset + size]

    def allocate(self, digest: Digest, size: int, *, is_guest: bool = False) -> memoryview:
        """Return the buffer for a new blob, which becomes valid once ``record`` has listed it."""
        index, capacity = self._index, _capacity_for(size)
        if digest not in index.extents:
            if free := index.free.get(-capacity if is_guest else capacity):
                offset = free.pop()
            elif is_guest:
                offset = self._guests = self._lowest_guest() - capacity
            else:
                offset, index.end = index.end, index.end + capacity
            index.extents[digest] = offset, size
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
        self._index, self._guests = _Index(), None
        self.trim()

    def trim(self, kept_bytes: int = 0) -> None:
        """Return the pages that have no extent to the system, but for the first ``kept_bytes`` of the own ones."""
        self._commit()
        size = len(self.own_pages(max(kept_bytes, self.own_bytes)))
        self.ready_bytes, guests = min(self.ready_bytes, size), self._lowest_guest()
        if (length := guests - guests % mmap.PAGESIZE - _BLOBS - size) > 0:
            self._memory.madvise(mmap.MADV_REMOVE, _BLOBS + size, length)

    def forget_free(self) -> None:
        """Return the free extents to the system, since no blob of their sizes is to be expected."""
        free, self._index.free, self._guests = self._index.free, {}, None
        self._commit()
        for capacity, offsets in free.items():
            for offset in offsets:
                begin, end = offset + -offset % mmap.PAGESIZE, offset + abs(capacity)
                if (length := end - end % mmap.PAGESIZE - begin) > 0:
                    self._memory.madvise(mmap.MADV_REMOVE, begin, length)

    def close(self) -> None:
        os.close(self.descriptor)
        with contextlib.suppress(BufferError):  # a remaining view unmaps it when it is freed
            self._memory.close()

    def _free(self, digest: Digest) -> None:
        offset, size = self._index.extents.pop(digest)
        sign = 1 if offset < self._index.end else -1
        self._index.free.setdefault(sign * _capacity_for(size), []).append(offset)

    def _lacking_bytes(self, capacities: Iterable[int]) -> int:
        free = self._index.free
        return sum(
            abs(capacity) * max(0, count - len(free.get(capacity, ())))
            for capacity, count in Counter(capacities).items()
        )

    def _lowest_guest(self) -> int:
        if self._guests is None:
            index, size = self._index, len(self._memory)
            offsets = chain((offset for offset, _ in index.extents.values()), *index.free.values())
            guests = (offset for offset in offsets if offset >= index.end)
            self._guests = min(guests, default=size - size % mmap.PAGESIZE)
        return self._guests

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
