"""Counts and sums the bytes that each process appends to each log, which proves whose lines the end of a log has."""

from __future__ import annotations

import _thread
import contextlib
import itertools
import os
import struct
import sys
import zlib

from ... import callers
from ...hooks.table import UNDO
from .watches import intercept, raw_file_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping
    from typing import Any

    Amount = tuple[int, int]
    """A number of bytes, and their sum. Neither depends on the order in which several processes have written."""
    Tallies = Mapping[str, Mapping[int, Amount]]
    """The amounts of each process, by the name of its tally and the key of the log."""

MAX_COUNTED = 4096
MAX_STARTS = 10
"""How many starts of a script, the newest first, may have written the end of a log."""
_MODULUS = 65521
"""That of Adler-32, whose lower half is one more than the sum of the bytes."""
_SLOT = struct.Struct("qqq")
"""The key of a log, and its amount."""
_SUFFIX = ".appends"
_COUNTED = "_distroml_counted"
"""The attribute of a watched file with the keys that it is counted under."""


def key_of(path: str) -> int:
    return zlib.crc32(os.fsencode(path))


def amount_of(blocks: Iterable[Any]) -> Amount:
    return _total((len(block), (zlib.adler32(block) & 0xFFFF) - 1) for block in blocks)


def since(now: Tallies, before: Tallies, path: str) -> dict[str, Amount]:
    """Return what each process has appended to a log since a snapshot, which had the tallies ``before``."""
    key, amounts = key_of(path), {}
    for name, tally in now.items():
        (size, total), old = tally.get(key, (0, 0)), before.get(name, {}).get(key, (0, 0))
        if size > old[0]:
            amounts[name] = size - old[0], total - old[1]
    return amounts


def explain(end: Amount, appended: Mapping[str, Amount], node: str) -> bool:
    """Return whether the end of a log is exactly what some of the script's starts have appended. Pure.

    The lines of the other starts may have been cut already. The log is either shared by all nodes, or this ``node``'s own.
    """
    for is_shared in (True, False):
        starts: dict[tuple[int, str], list[Amount]] = {}
        for name, amount in appended.items():
            run, generation, writer, _ = name.rsplit("-", 3)
            if is_shared or writer == node:
                starts.setdefault((int(generation), run), []).append(amount)
        choices = [((0, 0), _total(starts[start])) for start in sorted(starts)[-MAX_STARTS:]]
        if any(_total(chosen) == end for chosen in itertools.product(*choices)):
            return True
    return False


def renamed(tallies: Tallies, paths: Mapping[str, str]) -> Tallies:
    """Return the tallies with the amounts of each of these logs added to those of the path that it has now."""
    keys, found = {key_of(old): key_of(new) for old, new in paths.items() if old != new}, {}
    if not keys:
        return tallies
    for name, tally in tallies.items():
        amounts: dict[int, Amount] = {}
        for old, amount in tally.items():
            key = keys.get(old, old)
            amounts[key] = _total([amounts.get(key, (0, 0)), amount])
        found[name] = amounts
    return found


def start_of(name: str) -> tuple[str, int]:
    """Return the run and the generation of a tally."""
    run, generation, *_ = name.rsplit("-", 3)
    return run, int(generation)


def take_back(directory: str, name: str, before: Mapping[int, Amount], path: str) -> None:
    """Set a dead process's amount for a log back, since those lines are being cut. Others' may later look the same."""
    tally, key = os.path.join(directory, name + _SUFFIX), key_of(path)
    with contextlib.suppress(OSError, struct.error), open(tally, "r+b", 0) as file:
        for slot, (found, *_) in enumerate(_SLOT.iter_unpack(file.read())):
            if found == key:
                data = _SLOT.pack(key, *before.get(key, (0, 0)))
                os.pwrite(file.fileno(), data, slot * _SLOT.size)


class Tally:
    """One process's amounts, which are also in a file in the node's ``directory``."""

    def __init__(self, directory: str, run: str, generation: int, node: str) -> None:
        self._run, self._node, self._pid = run, node, os.getpid()
        self.name = f"{run}-{generation}-{node}-{self._pid}"
        self.amounts: dict[int, Amount] = {}
        self.directories = [directory]
        self._slots: dict[int, int] = {}
        self._descriptors: dict[str, int | None] = {}
        self._lock = _thread.RLock()

    def begin(self, generation: int) -> None:
        """Count anew after a rollback. If the process has outlived its generation, the old file stays for that one's snapshots."""
        with self._lock:
            if (name := f"{self._run}-{generation}-{self._node}-{self._pid}") != self.name:
                for descriptor in filter(None, self._descriptors.values()):
                    os.close(descriptor)
                self.name, self.amounts, self._slots, self._descriptors = name, {}, {}, {}
            with callers.Unseen():
                for key in self.amounts:
                    self.amounts[key] = 0, 0
                    self._store(key)

    def copy_to(self, directory: str) -> None:
        """Keep a second file, in a directory that outlives this node or this run."""
        with self._lock, callers.Unseen():
            if directory not in self.directories:
                self.directories.append(directory)
                for key in self.amounts:
                    self._store(key)

    def watch(self, file: Any, path: str) -> None:
        """Count what is written through a buffered file object from now on."""
        raw, key, is_finalizing = raw_file_of(file), key_of(path), sys.is_finalizing

        def write(plain: Callable[[Any], Any], data: Any) -> Any:
            if is_finalizing() or callers.is_sandboxed:
                return plain(data)
            size, view = 0, memoryview(data).cast("B")
            # First, since the file for the tally may still have to be made.
            UNDO.safely(self.add, key, view)
            try:
                size = plain(data)
            finally:
                if size != len(view):
                    UNDO.safely(self.add, key, view[size or 0 :], -1)
            return size

        if raw is not None and raw is not file and key not in vars(raw).setdefault(_COUNTED, set()):
            vars(raw)[_COUNTED].add(key)
            intercept(raw, "write", write)

    def add(self, key: int, data: Any, sign: int = 1) -> None:
        if os.getpid() != self._pid or (key not in self._slots and len(self._slots) >= MAX_COUNTED):
            return
        with self._lock:
            size, total = amount_of([data])
            self.amounts[key] = _total([self.amounts.get(key, (0, 0)), (sign * size, sign * total)])
            self._store(key)

    def _store(self, key: int) -> None:
        offset = self._slots.setdefault(key, len(self._slots)) * _SLOT.size
        for directory in self.directories:
            try:
                if directory not in self._descriptors:
                    self._descriptors[directory] = None
                    path = os.path.join(directory, self.name + _SUFFIX)
                    with callers.Unseen():
                        os.makedirs(directory, exist_ok=True)
                        self._descriptors[directory] = os.open(
                            path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o666
                        )
                if (descriptor := self._descriptors[directory]) is not None:
                    os.pwrite(descriptor, _SLOT.pack(key, *self.amounts[key]), offset)
            except OSError:  # without the proof, a log is not cut
                pass


def read(directory: str, generation: int = 0) -> dict[str, dict[int, Amount]]:
    """Return the tallies in a directory from ``generation`` on, by their ``name``. Remove the older ones."""
    found = {}
    for entry in os.listdir(directory) if os.path.isdir(directory) else ():
        name, suffix = os.path.splitext(entry)
        with contextlib.suppress(OSError, ValueError, IndexError, struct.error):
            if suffix == _SUFFIX and int(name.rsplit("-", 3)[1]) < generation:
                os.unlink(os.path.join(directory, entry))
            elif suffix == _SUFFIX:
                with open(os.path.join(directory, entry), "rb") as file:
                    found[name] = {
                        key: (size, total) for key, size, total in _SLOT.iter_unpack(file.read())
                    }
    return found


def _total(amounts: Iterable[Amount]) -> Amount:
    size = total = 0
    for more, summand in amounts:
        size, total = size + more, total + summand
    return size, total % _MODULUS
