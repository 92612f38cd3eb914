"""Counts the bytes that each process appends to each log, so that a rollback never cuts off the lines of another program."""

from __future__ import annotations

import _thread
import contextlib
import os
import struct
import zlib
from weakref import ref

from ... import callers

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

MAX_COUNTED = 4096
_SLOT = struct.Struct("qq")
"""The key of a log, and its bytes."""
_SUFFIX = ".tally"


def key_of(path: str) -> int:
    return zlib.crc32(os.fsencode(path))


class Tally:
    """One process's counts. Each is in a file in the node's ``directory`` before the bytes are written."""

    def __init__(self, directory: str, generation: int, node: str) -> None:
        self._directory, self._node, self._pid = directory, node, os.getpid()
        self.name = f"{generation}-{node}-{self._pid}"
        self.counts: dict[int, int] = {}
        self._slots: dict[int, int] = {}
        self._descriptor: int | None = None
        self._lock = _thread.RLock()

    def begin(self, generation: int) -> None:
        """Count anew if the process has outlived its generation. The old file stays for the snapshots of that one."""
        with self._lock:
            if (name := f"{generation}-{self._node}-{self._pid}") != self.name:
                if self._descriptor is not None:
                    os.close(self._descriptor)
                self.name, self.counts, self._slots, self._descriptor = name, {}, {}, None

    def watch(self, file: Any, path: str) -> None:
        """Count what is written through a file object from now on."""
        binary = getattr(file, "buffer", file)
        raw = getattr(binary, "raw", binary)
        weak, write_to, descriptor, key = ref(raw), type(raw).write, raw.fileno(), key_of(path)
        write_unowned = os.write

        def write(data: Any) -> Any:
            try:  # this may run after the modules are gone
                if not callers.is_sandboxed:
                    self.add(key, memoryview(data).nbytes)
            except Exception:
                pass
            # The collector clears weak references before the last flush.
            return write_unowned(descriptor, data) if weak() is None else write_to(weak(), data)

        raw.write = write

    def add(self, key: int, size_bytes: int) -> None:
        if os.getpid() != self._pid or (key not in self._slots and len(self._slots) >= MAX_COUNTED):
            return
        with self._lock:
            if self._descriptor is None:
                os.makedirs(self._directory, exist_ok=True)
                path = os.path.join(self._directory, self.name + _SUFFIX)
                self._descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
            count = self.counts[key] = self.counts.get(key, 0) + size_bytes
            slot = self._slots.setdefault(key, len(self._slots))
            os.pwrite(self._descriptor, _SLOT.pack(key, count), slot * _SLOT.size)


def read(directory: str, generation: int) -> dict[str, dict[int, int]]:
    """Return the counts of a node's processes from ``generation`` on, by their ``name``. Remove the older ones."""
    found = {}
    for entry in os.listdir(directory) if os.path.isdir(directory) else ():
        name, suffix = os.path.splitext(entry)
        with contextlib.suppress(OSError, struct.error):
            if suffix == _SUFFIX and int(name.partition("-")[0]) < generation:
                os.unlink(os.path.join(directory, entry))
            elif suffix == _SUFFIX:
                with open(os.path.join(directory, entry), "rb") as file:
                    found[name] = dict(_SLOT.iter_unpack(file.read()))
    return found
