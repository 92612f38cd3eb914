"""The chunks that a reader has in memory, and the threads that fetch and decode them in the order of need."""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

import numpy as np

from distroml.errors import DataAway
from distroml.runtime.datasets.formats.decoding import rows_of
from distroml.runtime.datasets.formats.interface import Rows
from distroml.runtime.datasets.reading import waits
from distroml.runtime.datasets.reading.member import Member

THREADS = 16
"""Chunks that are fetched at a time. They end when nothing is left to fetch."""
IDLE_BYTES = 256 * 1024**2
"""Chunks that nobody needs now stay within this much memory, so a small dataset is decoded only once."""
SHARED_BYTES = 64 * 1024**2
"""The same for what the chunks of a file share, such as its footer."""
AWAY_LIMIT_S = 3600.0
"""How long a reader waits for a chunk."""
FIRST_PAUSE_S, MAX_PAUSE_S = 0.1, 5.0
LOOK_S = 0.1
"""How often a reader that waits looks whether it should go on waiting."""
SAY_AFTER_S, SAY_EVERY_S = 5.0, 60.0

_log = logging.getLogger("distroml.dataset")
_jitter = random.SystemRandom()  # the global generator is seeded, and belongs to the user's code


@dataclass(slots=True, eq=False)
class _Entry:
    key: int
    rows: Rows | None = None
    error: Exception | None = None
    is_dropped: bool = False


class DecodedChunks:
    """A chunk's **key** is its number among the chunks of all members. Thread-safe, but not across a fork."""

    def __init__(self, members: Sequence[Member]) -> None:
        self._members = members
        self.first_keys = np.cumsum([0, *(len(one.index.chunks) for one in members)])
        self.waits = waits.Waits()
        self.fetched_bytes = 0
        self._changed = threading.Condition()
        self._held: dict[int, _Entry] = {}
        self._idle: OrderedDict[int, tuple[_Entry, int]] = OrderedDict()
        self._idle_bytes = 0
        self._queue: deque[_Entry] = deque()
        self._threads = 0
        self._problems: dict[_Entry, str] = {}
        self._shared: OrderedDict[tuple[int, int], bytes] = OrderedDict()
        self._shared_bytes = 0

    @property
    def problem(self) -> str:
        """Why a chunk cannot be had at present; empty if nothing is known to be wrong."""
        return next(iter(list(self._problems.values())), "")

    def hold(self, keys: Iterable[int]) -> None:
        """Keep these chunks until they are released. Those that are not here are fetched, in this order."""
        with self._changed:
            self._hold(keys)

    def get(self, keys: Sequence[int], check: Callable[[], None]) -> list[Rows]:
        """Hold these chunks, and wait for them.

        Args:
            check: called now and then during a wait; what it raises ends that.

        Raises:
            DataAway: one did not come within ``AWAY_LIMIT_S``.
            InvalidDataset: one cannot be had or read. Only who needs it gets to know that.
        """
        with self._changed:
            entries = self._hold(keys)
        if late := [entry for entry in entries if entry.rows is None]:
            self._await(late, check)
        return [entry.rows for entry in entries if entry.rows is not None]

    def release(self, keys: Iterable[int]) -> None:
        with self._changed:
            for key in keys:
                if (entry := self._held.pop(key, None)) is None:
                    continue
                if entry.rows is None:
                    entry.is_dropped = True
                    continue
                self._idle[key] = entry, entry.rows.size_bytes
                self._idle_bytes += self._idle[key][1]
            while self._idle_bytes > IDLE_BYTES and len(self._idle) > 1:
                self._idle_bytes -= self._idle.popitem(last=False)[1][1]

    def close(self) -> None:
        """Fetch nothing more of what is held."""
        self.release(list(self._held))

    def _hold(self, keys: Iterable[int]) -> list[_Entry]:
        entries = [self._held.get(key) or self._take_up(key) for key in keys]
        while self._threads < min(THREADS, len(self._queue)):
            # A daemon, since a store that stalls must not keep the program from ending.
            threading.Thread(target=self._work, name="dataset-fetch", daemon=True).start()
            self._threads += 1
        return entries

    def _take_up(self, key: int) -> _Entry:
        if key in self._idle:
            entry, size_bytes = self._idle.pop(key)
            self._idle_bytes -= size_bytes
        else:
            entry = _Entry(key)
            self._queue.append(entry)
        self._held[key] = entry
        return entry

    # --- waiting -----------------------------------------------------------------------------------------------

    def _await(self, late: list[_Entry], check: Callable[[], None]) -> None:
        began_s, say_at_s, look_at_s = time.monotonic(), SAY_AFTER_S, LOOK_S
        with waits.waiting(self.waits) as tell:
            while self._is_pending(late):
                if (waited_s := time.monotonic() - began_s) < look_at_s:
                    continue
                look_at_s, problem = waited_s + LOOK_S, self.problem
                check()
                tell(waited_s, problem)
                told = f"{self._name_of(late[0].key)} for {waited_s:.0f} s. {problem}".rstrip()
                if waited_s >= AWAY_LIMIT_S:
                    raise DataAway(f"Gave up after waiting for {told}")
                if waited_s >= say_at_s:
                    say_at_s += SAY_EVERY_S
                    _log.warning("Waiting for %s", told)

    def _is_pending(self, late: list[_Entry]) -> bool:
        """Wait a moment, and take those that have come off the front of ``late``."""
        with self._changed:
            while late and late[0].rows is not None:
                del late[0]
            if not late:
                return False
            if (error := late[0].error) is not None:
                self.release([late[0].key])  # who asks again has it fetched again
                raise error
            self._changed.wait(LOOK_S)
            return True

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
            try:
                self._fill(entry)
            except Exception as error:
                entry.error = error
            finally:
                self._problems.pop(entry, None)

    def _fill(self, entry: _Entry) -> None:
        pause_s = FIRST_PAUSE_S
        while not entry.is_dropped:
            try:
                entry.rows = self._load(entry.key)
                return
            except DataAway as away:
                self._problems[entry] = away.detail
            time.sleep(pause_s * _jitter.uniform(0.5, 1.0))
            pause_s = min(MAX_PAUSE_S, 2 * pause_s)
        entry.error = DataAway("The dataset was closed while it was being read.")

    def _load(self, key: int) -> Rows:
        member, chunk = self._place_of(key)
        index, supply = self._members[member].index, self._members[member].supply
        data = supply.fetch(index.span(chunk))
        self.fetched_bytes += len(data)
        return rows_of(
            index, chunk, data, self._shared_of(member, int(index.chunks["file"][chunk]))
        )

    def _shared_of(self, member: int, file: int) -> bytes:
        if (span := self._members[member].index.shared_span(file)) is None:
            return b""
        if (data := self._shared.get((member, file))) is not None:
            return data
        data = self._members[member].supply.fetch(span)
        with self._changed:
            if (member, file) not in self._shared:
                self._shared[member, file] = data
                self._shared_bytes += len(data)
            while self._shared_bytes > SHARED_BYTES:
                self._shared_bytes -= len(self._shared.popitem(last=False)[1])
        return data

    def _place_of(self, key: int) -> tuple[int, int]:
        member = int(np.searchsorted(self.first_keys, key, "right")) - 1
        return member, key - int(self.first_keys[member])
