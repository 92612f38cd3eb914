"""Watches for closed and renamed files with inotify, so that a save just before a kill is known to be complete.

Missed events are harmless: the next scan finds the changes a little later.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import posixpath
import select
import struct
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Final

from distroml.runtime.workspace.workdir.detection.leases import LeasedFile
from distroml.runtime.workspace.workdir.detection.scanning import Scanner, Stamps
from distroml.runtime.workspace.workdir.detection.writers import Writers

MAX_WATCHES = 4096
READ_BYTES = 64 * 1024
WAIT_MS = 200
REST_PARTS = 20
"""The watcher's pause, as a multiple of the CPU time it just used, which leaves the CPU to the scripts."""

_ATTRIB, _CLOSE_WRITE, _MOVED_TO, _CREATE, _DELETE = 0x4, 0x8, 0x80, 0x100, 0x200
_IGNORED, _IS_DIRECTORY = 0x8000, 0x4000_0000
_EVENT: Final = struct.Struct("iIII")
_libc = ctypes.CDLL(None)


class FileWatcher:
    """Watches a working directory with inotify, and collects the files that scripts finish writing.

    Args:
        news: set whenever something changes in the directory.
        call: set along with ``news`` when a process is waiting for a response.
        calls: the directory in which a process touches a file to request a response.
        is_ongoing: returns whether a file's changes can be ignored until the next scan.
    """

    def __init__(
        self,
        scanner: Scanner,
        writers: Writers,
        news: threading.Event,
        call: threading.Event,
        calls: Path,
        is_ongoing: Callable[[str], bool],
    ) -> None:
        self._scanner, self._writers, self._is_ongoing = scanner, writers, is_ongoing
        self._news, self._call = news, call
        self._descriptor: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
        self._lock = threading.Lock()
        self._directories: dict[int, str] = {}
        self._closed: Stamps = {}
        self._over = self._descriptor < 0
        self._calls: int = _libc.inotify_add_watch(
            self._descriptor, bytes(calls), _ATTRIB | _CREATE
        )
        if not self._over:
            self._watch(scanner.scan().directories)
            threading.Thread(target=self._live, name="folder-witness", daemon=True).start()

    def take(self) -> Stamps:
        """Return the files that scripts have finished writing since the last call."""
        with self._lock:
            self._read()
            taken, self._closed = self._closed, {}
        return taken

    def close(self) -> None:
        with self._lock:
            self._over = True

    def _live(self) -> None:
        awaited = select.poll()
        awaited.register(self._descriptor, select.POLLIN)
        while not self._over:
            awaited.poll(WAIT_MS)
            began_s = time.thread_time()
            with self._lock:
                self._read()
            time.sleep(REST_PARTS * (time.thread_time() - began_s))
        os.close(self._descriptor)  # takes many milliseconds, which no recovery should wait for

    def _read(self) -> None:
        closed: Stamps = {}
        for path, mask in dict(self._events()).items():  # the last event per path
            with contextlib.suppress(OSError):
                if mask & _IS_DIRECTORY:
                    self._on_directory(path, mask)
                elif self._is_ongoing(path) or not self._scanner.keeps(path):
                    continue
                elif mask & (_CLOSE_WRITE | _MOVED_TO):
                    with LeasedFile(self._scanner.root / path) as file:
                        if file.freeze():
                            (self._closed if mask & _MOVED_TO else closed)[path] = file.stamp
            self._news.set()
        if closed and self._writers.are_healthy():
            self._closed |= closed

    def _on_directory(self, path: str, mask: int) -> None:
        if mask & (_CREATE | _MOVED_TO) and self._scanner.enters(path):
            self._watch([path])
            inside = self._scanner.scan(path)
            self._watch(inside.directories)
            if mask & _MOVED_TO:
                self._closed |= inside.files

    def _watch(self, directories: Iterable[str]) -> None:
        for directory in directories:
            if len(self._directories) < MAX_WATCHES:
                mask = _CLOSE_WRITE | _MOVED_TO | _CREATE | _DELETE
                watch = _libc.inotify_add_watch(
                    self._descriptor, bytes(self._scanner.root / directory), mask
                )
                if watch >= 0:
                    self._directories[watch] = directory

    def _events(self) -> Iterator[tuple[str, int]]:
        data, at = b"", 0
        with contextlib.suppress(BlockingIOError):
            data = b"" if self._over else os.read(self._descriptor, READ_BYTES)
        while at < len(data):
            watch, mask, _, length = _EVENT.unpack_from(data, at)
            at += _EVENT.size + length
            if mask & _IGNORED:
                self._directories.pop(watch, None)
            elif watch == self._calls:
                self._call.set()
                self._news.set()
            elif watch in self._directories:
                name = os.fsdecode(data[at - length : at].rstrip(b"\0"))
                yield posixpath.join(self._directories[watch], name), mask
