"""The files that a process has written most recently, in a file that it maps, so that noting one costs no system call.

The file has ``MAX_PATHS`` states of 64 bits, and then as many paths, each in ``PATH_BYTES`` that end with a NUL. A state is
one of the constants below, or the modification time of a finished file.

The hooks in a script's process load this file by path, so it must run on Python 3.8 and import nothing from DistroML.
"""

from __future__ import annotations

import contextlib
import io
import os
import time
from collections import OrderedDict

SUFFIX = ".files"
MAX_PATHS = 64
"""The journal's limit on files, on directories and on TensorBoard files. The oldest are dropped."""
PATH_BYTES = 1024
FREE, UNFINISHED, EARLY = 0, -1, -2
"""The states of a slot without a file, of a file that no step has followed, and of one from before the first step."""
RECHECK_S = 0.02
"""How often a writer makes sure that its file is still there. A new generation deletes it, and so may a cleaner of /tmp."""
_STATES_BYTES = 8 * MAX_PATHS
_BYTES = _STATES_BYTES + PATH_BYTES * MAX_PATHS


class RecentFiles:
    """The script's side. It has no lock, since a signal handler may save while its own thread is in here."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._slots: OrderedDict[str, int] = OrderedDict()
        self._free = list(range(MAX_PATHS))
        self._use(memoryview(bytearray(_BYTES)))
        self._mapped: os.stat_result | None = None
        self._due_s = 0.0

    def add(self, path: str, state: int) -> None:
        """Note a file as the newest, in place of the oldest if there is no room."""
        if time.monotonic() >= self._due_s:
            self._map()
        name = path.encode() + b"\0"
        if len(name) > PATH_BYTES:
            return
        try:
            slot = self._slots.pop(path, None)
            if slot is None:
                slot = self._free.pop() if self._free else self._slots.popitem(last=False)[1]
        except LookupError:  # other threads were faster
            return
        self._states[slot], start = FREE, _STATES_BYTES + slot * PATH_BYTES
        self._memory[start : start + len(name)] = name
        if (kept := self._slots.setdefault(path, slot)) != slot:
            self._free.append(slot)
        self._states[kept] = state

    def with_state(self, state: int) -> list[str]:
        return [path for path, slot in list(self._slots.items()) if self._states[slot] == state]

    def finish(self, path: str, modified_ns: int) -> None:
        if time.monotonic() >= self._due_s:
            self._map()
        if (slot := self._slots.get(path)) is not None:
            self._states[slot] = max(1, modified_ns)

    def drop(self, path: str) -> None:
        if (slot := self._slots.pop(path, None)) is not None:
            self._states[slot] = FREE
            self._free.append(slot)

    def _map(self) -> None:
        """Move the contents into a new file, unless the mapped one is still in its place."""
        self._due_s = time.monotonic() + RECHECK_S
        with contextlib.suppress(OSError, ValueError):
            with contextlib.suppress(FileNotFoundError):
                if self._mapped and os.path.samestat(os.stat(self._path), self._mapped):
                    return
            import mmap

            # Written in full first: on a full disk, storing into a hole would kill the process.
            with io.FileIO(self._path, "w+") as file:  # the hooks on ``open`` do not see this
                if file.write(self._memory) == _BYTES:
                    self._use(memoryview(mmap.mmap(file.fileno(), _BYTES)))
                    self._mapped = os.fstat(file.fileno())

    def _use(self, memory: memoryview) -> None:
        self._memory, self._states = memory, memory[:_STATES_BYTES].cast("q")


def decode(data: bytes) -> dict[str, int]:
    """Return the state of each path in the contents of such a file, or none if it is still being created."""
    if len(data) != _BYTES:
        return {}
    states, starts = (
        memoryview(data)[:_STATES_BYTES].cast("q"),
        range(_STATES_BYTES, _BYTES, PATH_BYTES),
    )
    return {
        data[start : start + PATH_BYTES].partition(b"\0")[0].decode(errors="replace"): state
        for state, start in zip(states, starts)
        if state != FREE
    }
