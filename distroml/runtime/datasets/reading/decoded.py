"""The chunks that a reader has in memory, and the threads that fetch and decode them in the order of need."""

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
from distroml.runtime.datasets.reading.opening import given_bytes
from distroml.runtime.datasets.schema import labels
from distroml.runtime.datasets.stores.direct import DirectSupply
from distroml.runtime.datasets.stores.retrying import retried

THREADS = 16
"""Chunks that are fetched at a time. They end when nothing is left to fetch."""
DISK_THREADS, LARGE_CHUNK_BYTES = min(4, max(2, os.cpu_count() or 1)), 256 * 1024
"""Large chunks of a directory cost work, not waiting. Each further thread touches fresh memory, which takes time."""
IDLE_BYTES = 256 * 1024**2
"""Chunks that nobody needs now stay within this much memory, so a small dataset is decoded only once."""
PASSED_BYTES = 16 * 1024**2
"""The same for a reader that passes through a larger dataset, and so would not meet them again before they are gone."""
SHARED_BYTES = 64 * 1024**2
"""The same for what the chunks of a file share, such as its footer."""
UNPACKED_BYTES = 1024**3
"""What compressed chunks may take in memory, unless the variable says otherwise. The rest goes to temporary files."""
UNPACKED_VARIABLE = "DISTROML_UNPACKED_BYTES"
DECODERS = 4
"""Chunks that are unpacked at a time."""


@dataclass(slots=True, eq=False)
class _Entry:
    key: int
    keeper: Keeper
    rows: Rows | None = None
    error: Exception | None = None
    is_dropped: bool = False


class DecodedChunks:
    """A chunk's **key** is its number among the chunks of all members. Thread-safe, but not across a fork.

    Args:
        in_order: the reader goes through whole epochs.
    """

    def __init__(self, members: Sequence[Member], *, in_order: bool = False) -> None:
        self._members = members
        self._first_keys = np.cumsum([0, *(len(one.index.chunks) for one in members)])
        self._first_ids = np.cumsum([0, *(one.index.extent.samples for one in members)])
        self.fetched_bytes = 0
        self._changed = threading.Condition()
        self._held: dict[int, _Entry] = {}
        self._given: dict[int, Rows] = {}
        """Those of the held ones that were asked for."""
        passes = in_order and sum(one.index.extent.size_bytes for one in members) > IDLE_BYTES
        self._idle = Recent[int, _Entry](min(PASSED_BYTES, IDLE_BYTES) if passes else IDLE_BYTES)
        self._queue: deque[_Entry] = deque()
        self._threads, self._most_threads = 0, max(map(_threads_for, members))
        self._problems: dict[_Entry, str] = {}
        self._shared = Recent[tuple[int, int], bytes](SHARED_BYTES)
        given = given_bytes(os.environ, UNPACKED_VARIABLE)
        self._budget = Budget(UNPACKED_BYTES if given is None else given)
        self._decoders = threading.Semaphore(DECODERS)
        waits.announce_reader()

    def find(self, ids: Numbers) -> tuple[Numbers, Numbers]:
        """The key of each sample's chunk, and its number there. Ids count through the members."""
        keys, rows = np.empty_like(ids), np.empty_like(ids)
        for member, own, numbers in _by_member(self._first_ids, ids):
            sums = self._members[member].index.ids
            chunks = sums.find(numbers)
            keys[own], rows[own] = self._first_keys[member] + chunks, numbers - sums.before(chunks)
        return keys, rows

    def stored_bytes(self, keys: Sequence[int]) -> int:
        return sum(
            int(paging.picked(self._members[member].index.chunks["length"], chunks).sum())
            for member, _, chunks in _by_member(self._first_keys, np.array(keys))
        )

    def hold(self, keys: Iterable[int]) -> None:
        """Keep these chunks until they are released. Those that are not here are fetched, in this order."""
        with self._changed:
            self._hold(keys)

    def get(self, keys: Sequence[int], check: waits.Check | None = None) -> list[Rows]:
        """Hold these chunks, and wait for them.

        Raises:
            DataAway: one did not come within ``waits.AWAY_LIMIT_S``.
            InvalidDataset: one cannot be had or read. Only who needs it gets to know that.
        """
        self._budget.trim()
        with self._changed:
            with suppress(KeyError):  # mostly all were given before
                return list(map(self._given.__getitem__, keys))
            entries = self._hold(keys)
        if late := deque(entry for entry in entries if entry.rows is None):
            have_come = partial(self._have_arrived, late)
            waits.wait_until(have_come, lambda: self._name_of(late[0].key), self._problem, check)
        found = [entry.rows for entry in entries if entry.rows is not None]
        with self._changed:
            self._given.update(one for one in zip(keys, found, strict=True) if one[0] in self._held)
        return found

    def release(self, keys: Iterable[int]) -> None:
        with self._changed:
            for key in keys:
                self._given.pop(key, None)
                if (entry := self._held.pop(key, None)) is None:
                    continue
                if entry.rows is None:
                    entry.is_dropped = True
                else:
                    self._idle.put(key, entry, entry.rows.size_bytes)

    def close(self) -> None:
        """Fetch nothing more of what is held."""
        # At the program's end, the interpreter may have ended a thread that holds the lock.
        if not threads.is_ending():
            self.release(list(self._held))

    def _hold(self, keys: Iterable[int]) -> list[_Entry]:
        queued = len(self._queue)
        entries = [self._held.get(key) or self._acquire(key) for key in keys]
        # A thread for each new one: those that are there may be waiting for a request that stalls.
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

    def _have_arrived(self, late: deque[_Entry], timeout_s: float) -> bool:
        """Take those that have come off the front of ``late``, and wait a moment if any is left."""
        with self._changed:
            while late and late[0].rows is not None:
                late.popleft()
            if not late:
                return True
            if (error := late[0].error) is not None:
                self.release([late[0].key])  # who asks again has it fetched again
                raise error
            self._changed.wait(timeout_s)
            return False

    def _problem(self) -> str:
        return next(iter(list(self._problems.values())), "")

    def _name_of(self, key: int) -> str:
        member, chunk = self._place_of(key)
        one = self._members[member]
        return f"{one.index.span(chunk).file!r} of {one.name}"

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
    """For numbers that count through the members: each member, where its own are among them, and those from its first on."""
    if len(firsts) == 2:
        yield 0, slice(None), numbers
        return
    members = np.searchsorted(firsts, numbers, "right") - 1
    for member in set(members.tolist()):
        own = np.flatnonzero(members == member)
        yield member, own, numbers[own] - firsts[member]


def _threads_for(member: Member) -> int:
    extent, supply = member.index.extent, member.supply
    is_near = isinstance(supply, DirectSupply) and supply.is_on_disk
    is_large = extent.size_bytes >= LARGE_CHUNK_BYTES * extent.chunks
    return DISK_THREADS if is_near and is_large else THREADS
