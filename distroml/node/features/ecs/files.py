"""A size-limited series of log files, written by a thread so that a slow disk cannot block the node.

Log shippers lose or repeat lines when files are renamed or truncated, or when names are reused. So files are
append-only, names are unique, and the oldest files are deleted. The rotation in ``logging.handlers`` is unsuitable
because it renames files.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import threading
import time
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final

PARTS: Final = 8
"""The number of full files that fit within a series' size limit."""
MAX_FILES: Final = 256
"""The limit on files per series, needed because each process start creates a new file."""
MAX_PENDING_BYTES: Final = 32 * 1024 * 1024
"""The size limit of the write queue. Excess lines are dropped and counted in a warning."""
RETRY_S: Final = 1.0
CLOSE_S: Final = 2.0
DIRECTORY_MODE, FILE_MODE = 0o750, 0o640
"""Permissions that exclude other users, because the files contain all projects' output."""

_log = logging.getLogger(__name__)


class RotatingFiles:
    """A background writer of ``STEM-NUMBER.ndjson`` files that retains the newest ``limit_bytes``."""

    def __init__(self, directory: Path, stem: str, limit_bytes: int) -> None:
        self._directory, self._stem, self._limit_bytes = directory, stem, limit_bytes
        self._name = re.compile(rf"{re.escape(stem)}-([0-9]{{16}})\.ndjson")
        self._file_bytes = limit_bytes // PARTS
        self._number = 0
        self._file: int | None = None
        self._path = directory
        self._changed = threading.Condition()
        self._pending: list[bytes] = []
        self._pending_bytes = 0
        self._dropped = 0
        self._closing = False
        self._thread = threading.Thread(target=self._run, name=f"ecs-{stem}", daemon=True)
        self._thread.start()

    def add(self, lines: Iterable[bytes], count: int) -> None:
        """Queue ``count`` complete lines for writing. Thread-safe.

        Once the queue is full, the rest of ``lines`` is dropped without being generated.
        """
        with self._changed:
            for line in lines:
                if self._pending_bytes + len(line) > MAX_PENDING_BYTES:
                    break
                self._pending.append(line)
                self._pending_bytes += len(line)
                count -= 1
            self._dropped += count
            self._changed.notify()

    def close(self) -> None:
        """Flush the queued lines and stop the writer, waiting at most ``CLOSE_S``."""
        with self._changed:
            self._closing = True
            self._changed.notify()
        self._thread.join(CLOSE_S)
        if self._thread.is_alive():
            _log.warning("the last lines could not be written to %s in time", self._directory)

    def _run(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending or self._closing)
                lines, self._pending = self._pending, []
            if not lines:
                self._close_file()
                return
            for batch in self._pieces(lines):
                self._write(batch)
            with self._changed:
                self._pending_bytes -= sum(map(len, lines))
                dropped, self._dropped = self._dropped, 0
            if dropped:
                _log.warning(
                    "%d lines are missing from %s: they came faster than they could be written",
                    dropped,
                    self._directory / f"{self._stem}-*",
                )

    def _pieces(self, lines: list[bytes]) -> Iterator[bytes]:
        """Join lines into batches that are small enough to fill files evenly."""
        first = size = 0
        for index, line in enumerate(lines):
            if size and size + len(line) > self._file_bytes // PARTS:
                yield b"".join(lines[first:index])
                first, size = index, 0
            size += len(line)
        yield b"".join(lines[first:])

    def _write(self, batch: bytes) -> None:
        """Append a batch of lines, rotating files as needed and retrying until it succeeds.

        A write interrupted by a full disk resumes mid-line, so the line ends up complete.
        """
        done, failed = 0, False
        while done < len(batch):
            try:
                if self._file is None or not self._is_there(self._file):
                    done = batch.rfind(b"\n", 0, done) + 1
                    self._file = self._begin_file()
                elif not done and 0 < os.fstat(self._file).st_size > self._file_bytes - len(batch):
                    self._file = self._begin_file()
                done += os.write(self._file, batch[done:])
            except OSError as error:
                if not failed:
                    _log.warning(
                        "logs cannot be written to %s, and wait: %s", self._directory, error
                    )
                failed = True
                time.sleep(RETRY_S)

    def _is_there(self, file: int) -> bool:
        """Return whether the open file is still at its path, and has not been moved or deleted."""
        try:
            return os.path.samestat(os.fstat(file), self._path.stat())
        except OSError:
            return False

    def _begin_file(self) -> int:
        self._close_file()
        self._directory.mkdir(DIRECTORY_MODE, parents=True, exist_ok=True)
        matches = map(self._name.fullmatch, os.listdir(self._directory))
        numbers = sorted((int(match[1]) for match in matches if match), reverse=True)
        self._delete_oldest(numbers)
        # Use the time, so names stay unique even if the directory was emptied. The other terms guard against a clock
        # that moves backwards.
        self._number = max(time.time_ns() // 1000, self._number + 1, *(n + 1 for n in numbers[:1]))
        self._path = self._path_of(self._number)
        return os.open(self._path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_APPEND, FILE_MODE)

    def _delete_oldest(self, newest_first: list[int]) -> None:
        """Delete the oldest files until the limits leave room for one more."""
        total = self._file_bytes
        for count, path in enumerate(map(self._path_of, newest_first), start=1):
            with contextlib.suppress(FileNotFoundError):
                total += path.stat().st_size
                if total > self._limit_bytes or count >= MAX_FILES:
                    path.unlink()

    def _path_of(self, number: int) -> Path:
        return self._directory / f"{self._stem}-{number:016d}.ndjson"

    def _close_file(self) -> None:
        file, self._file = self._file, None
        if file is not None:
            with contextlib.suppress(OSError):
                os.close(file)
