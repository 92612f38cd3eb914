"""A reader's in-memory chunks, and the threads that fetch and decode them in the order in which they are needed."""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

import numpy as np

from distroml.common.lru import Recent
from distroml.runtime.datasets.formats.decoding import rows_of
from distroml.runtime.datasets.formats.interface import Rows, Sample
from distroml.runtime.datasets.formats.spilling import Budget, Keeper
from distroml.runtime.datasets.order import paging
from distroml.runtime.datasets.order.keyed import Numbers
from distroml.runtime.datasets.reading import threads, waits
from distroml.runtime.datasets.reading.member import Member
from distroml.runtime.datasets.reading.opening import bytes_from_env
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.retrying import retried

THREADS = 16
"""The maximum number of fetch threads. They exit when nothing is left to fetch."""
DISK_THREADS, LARGE_CHUNK_BYTES = min(4, max(2, os.cpu_count() or 1)), 256 * 1024
"""The thread limit for large chunks on a local disk, and the mean chunk size from which it applies.

Such chunks are CPU-bound, and each additional thread spends time touching fresh memory.
"""
IDLE_BYTES = 256 * 1024**2
"""The cache limit for chunks that are not currently needed, so that a small dataset is decoded only once."""
PASSED_BYTES = 16 * 1024**2
"""The cache limit for unneeded chunks when streaming a dataset that exceeds ``IDLE_BYTES``.

The limit is small because such chunks would be evicted before their next use anyway.
"""
SHARED_BYTES = 64 * 1024**2
"""The cache limit for the shared sections of files, such as footers."""
UNPACKED_BYTES = 1024**3
"""The default memory limit for decompressed chunks. The excess is spilled to temporary files."""
UNPACKED_VARIABLE = "DISTROML_UNPACKED_BYTES"
DECODERS = 4
"""The maximum number of chunks that are decoded concurrently."""


@dataclass(slots=True, eq=False)
class _Entry:
    key: int
    keeper: Keeper
    rows: Rows | None = None
    error: Exception | None = None
    is_dropped: bool = False


class DecodedChunks:
    """A cache of decoded chunks that fetches missing ones in background threads.

    A chunk's **key** is its number among the chunks of all members. The cache is thread-safe, but not fork-safe.

    Args:
        in_order: whether the reader iterates over whole epochs instead of accessing samples at random.
    """

    def __init__(self, members: Sequence[Member], *, in_order: bool = False) -> None:
        self._members = members
        self._first_keys = np.cumsum([0, *(len(member.index.chunks) for member in members)])
        self._first_ids = np.cumsum([0, *(member.index.extent.samples for member in members)])
        self.fetched_bytes = 0
        self._changed = threading.Condition()
        self._held: dict[int, _Entry] = {}
        self._returned: dict[int, Rows] = {}
        """The held chunks that ``get`` has already returned."""
        is_streaming = (
            in_order and sum(member.index.extent.size_bytes for member in members) > IDLE_BYTES
        )
        self._idle = Recent[int, _Entry](
            min(PASSED_BYTES, IDLE_BYTES) if is_streaming else IDLE_BYTES
        )
        self._queue: deque[_Entry] = deque()
        self._threads, self._most_threads = 0, max(map(_threads_for, members))
        self._problems: dict[_Entry, str] = {}
        self._shared = Recent[tuple[int, int], bytes](SHARED_BYTES)
        configured = bytes_from_env(os.environ, UNPACKED_VARIABLE)
        self._budget = Budget(UNPACKED_BYTES if configured is None else configured)
        self._decoders = threading.Semaphore(DECODERS)
        waits.announce_reader()

    def find(self, ids: Numbers) -> tuple[Numbers, Numbers]:
        """Return the chunk key and the row within that chunk for each sample id. Ids run through all members."""
        keys, rows = np.empty_like(ids), np.empty_like(ids)
        for member, indices, numbers in _by_member(self._first_ids, ids):
            sums = self._members[member].index.ids
            chunks = sums.find(numbers)
            keys[indices], rows[indices] = (
                self._first_keys[member] + chunks,
                numbers - sums.before(chunks),
            )
        return keys, rows

    def stored_bytes(self, keys: Sequence[int]) -> int:
        return sum(
            int(paging.picked(self._members[member].index.chunks["length"], chunks).sum())
            for member, _, chunks in _by_member(self._first_keys, np.array(keys))
        )

    def hold(self, keys: Iterable[int]) -> None:
        """Pin chunks in memory until they are released, and start fetching missing ones in the given order."""
        with self._changed:
            self._hold(keys)

    def get(self, keys: Sequence[int], check: waits.Check | None = None) -> list[Rows]:
        """Pin chunks in memory, wait until they are decoded, and return them.

        Raises:
            DataAway: a chunk did not arrive within ``waits.AWAY_LIMIT_S``.
            InvalidDataset: a requested chunk cannot be fetched or decoded. Prefetch errors surface only here.
        """
        self._budget.trim()
        with self._changed:
            with suppress(KeyError):  # fast path: all were returned before
                return list(map(self._returned.__getitem__, keys))
            entries = self._hold(keys)
        if pending := deque(entry for entry in entries if entry.rows is None):
            have_arrived = partial(self._have_arrived, pending)
            waits.wait_until(
                have_arrived, lambda: self._name_of(pending[0].key), self._problem, check
            )
        chunks = [entry.rows for entry in entries if entry.rows is not None]
        with self._changed:
            self._returned.update(
                pair for pair in zip(keys, chunks, strict=True) if pair[0] in self._held
            )
        return chunks

    def release(self, keys: Iterable[int]) -> None:
        with self._changed:
            for key in keys:
                self._returned.pop(key, None)
                if (entry := self._held.pop(key, None)) is None:
                    continue
                if entry.rows is None:
                    entry.is_dropped = True
                else:
                    self._idle.put(key, entry, entry.rows.size_bytes)

    def close(self) -> None:
        """Release all pinned chunks and cancel their pending fetches."""
        # During interpreter shutdown, a thread may have been killed while holding the lock.
        if not threads.is_ending():
            self.release(list(self._held))

    def _hold(self, keys: Iterable[int]) -> list[_Entry]:
        queued = len(self._queue)
        entries = [self._held.get(key) or self._acquire(key) for key in keys]
        # Start a thread per new chunk, since the existing threads may be blocked on stalled requests.
        for _ in range(min(self._most_threads - self._threads, len(self._queue) - queued)):
            threads.start(self._work)
            self._threads += 1
        return entries

    def _acquire(self, key: int) -> _Entry:
        if (entry := self._idle.pop(key)) is None:
            entry = _Entry(key, self._budget.keeper())
            self._queue.append(entry)
        self._held[key] = entry
        return entry

    # --- waiting -----------------------------------------------------------------------------------------------

    def _have_arrived(self, pending: deque[_Entry], timeout_s: float) -> bool:
        """Pop decoded entries off the front of ``pending``. Return True if none remain; else wait up to ``timeout_s``."""
        with self._changed:
            while pending and pending[0].rows is not None:
                pending.popleft()
            if not pending:
                return True
            if (error := pending[0].error) is not None:
                self.release([pending[0].key])  # so that the next request fetches it again
                raise error
            self._changed.wait(timeout_s)
            return False

    def _problem(self) -> str:
        return next(iter(list(self._problems.values())), "")

    def _name_of(self, key: int) -> str:
        member, chunk = self._place_of(key)
        dataset = self._members[member]
        return f"{dataset.index.span(chunk).file!r} of {dataset.name}"

    # --- in the threads ----------------------------------------------------------------------------------------

    def _work(self) -> None:
        while True:
            with self._changed:
                self._changed.notify_all()
                if not self._queue:
                    self._threads -= 1
                    return
                entry = self._queue.popleft()
            self._fill(entry)

    def _fill(self, entry: _Entry) -> None:
        load, note = (
            partial(self._load, entry.key, entry.keeper),
            partial(self._problems.__setitem__, entry),
        )
        try:
            entry.rows = retried(
                load, lambda: not (entry.is_dropped or threads.is_ending()), note, threads.pause
            )
        except Exception as error:
            entry.error = error
        finally:
            self._problems.pop(entry, None)

    def _load(self, key: int, keeper: Keeper) -> Rows:
        member, chunk = self._place_of(key)
        index, supply = self._members[member].index, self._members[member].supply
        data = supply.fetch(index.span(chunk))
        self.fetched_bytes += len(data)
        shared = self._shared_of(member, int(index.chunks["file"][chunk]))
        with self._decoders, threads.decoding():
            rows = rows_of(index, chunk, data, shared, keeper)
        self._budget.trim()
        index.release_pages()
        renumbering = self._members[member].renumbering
        return _Renumbered(rows, renumbering) if renumbering else rows

    def _shared_of(self, member: int, file: int) -> bytes:
        if (span := self._members[member].index.shared_span(file)) is None:
            return b""
        with self._changed:
            data = self._shared.get((member, file))
        if data is None:
            data = self._members[member].supply.fetch(span)
            with self._changed:
                self._shared.put((member, file), data, len(data))
        return data

    def _place_of(self, key: int) -> tuple[int, int]:
        member = int(np.searchsorted(self._first_keys, key, "right")) - 1
        return member, key - int(self._first_keys[member])


class _Renumbered:
    def __init__(self, rows: Rows, renumbering: dict[str, dict[int, int]]) -> None:
        self._rows, self._renumbering = rows, renumbering
        self.size_bytes = rows.size_bytes

    def __getitem__(self, row: int, /) -> Sample:
        sample = self._rows[row]
        for field, moved in self._renumbering.items():
            sample[field] = labels.renumbered(sample[field], moved)
        return sample


def _by_member(firsts: Numbers, numbers: Numbers) -> Iterator[tuple[int, Numbers | slice, Numbers]]:
    """Group mix-wide ``numbers`` by dataset, yielding its index, their positions, and their dataset-local values.

    ``firsts`` holds the first number of each dataset, followed by the total.
    """
    if len(firsts) == 2:
        yield 0, slice(None), numbers
        return
    members = np.searchsorted(firsts, numbers, "right") - 1
    for member in set(members.tolist()):
        indices = np.flatnonzero(members == member)
        yield member, indices, numbers[indices] - firsts[member]


def _threads_for(member: Member) -> int:
    extent, supply = member.index.extent, member.supply
    is_local = isinstance(supply, DirectSupply) and supply.is_on_disk
    is_large = extent.size_bytes >= LARGE_CHUNK_BYTES * extent.chunks
    return DISK_THREADS if is_local and is_large else THREADS
