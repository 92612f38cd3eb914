"""Follows a rank's log file and prints its lines behind a prefix, for ``--tee``."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from distroml.common.host.isolation import system_calls
from distroml.launcher import console

POLL_S: Final = 0.1
MAX_LINE_CHARACTERS: Final = 2**20
FREE_BYTES: Final = 2**20
"""How much of a temporary file is printed before its space is freed."""
_PUNCH_HOLE: Final = 3
"""The mode of ``fallocate`` that frees a range of a file and keeps its size."""

_printing = threading.Lock()


class Tee:
    """A thread that copies a growing log file to the console, so that a slow console blocks nothing else.

    Args:
        filters: a line that contains one of them is also appended to ``filtered``.
        is_temporary: nobody else reads the file, so what has been printed need not take any space.
    """

    def __init__(
        self,
        path: Path,
        descriptor: int,
        prefix: str,
        filters: Sequence[str],
        filtered: Path,
        *,
        is_temporary: bool,
    ) -> None:
        self._descriptor, self._prefix = descriptor, prefix
        self._filters, self._filtered = filters, filtered
        self._is_temporary, self._unfreed = is_temporary, 0
        # As under torchrun, each state of a progress bar becomes a line.
        self._file = path.open("r+", errors="surrogateescape")
        self._finished = threading.Event()
        self._thread = threading.Thread(target=self._follow, name="tee", daemon=True)
        self._thread.start()

    def finish(self) -> None:
        """Print the rest of the file, and wait for the thread to exit."""
        self._finished.set()
        self._thread.join()

    def _follow(self) -> None:
        with self._file as file:
            is_last = False
            while not is_last:
                is_last = self._finished.wait(POLL_S)
                while text := file.readline(MAX_LINE_CHARACTERS):
                    if not text.endswith("\n"):  # an unbuffered print writes each word by itself
                        self._finished.wait(POLL_S)
                        text += file.readline(MAX_LINE_CHARACTERS)
                    self._print(text)
                    self._unfreed += len(text)
                    if self._is_temporary and self._unfreed >= FREE_BYTES:
                        self._free()

    def _free(self) -> None:
        """Free the space of all that has been read. Truncating would lose what the rank writes meanwhile."""
        self._unfreed, descriptor = 0, self._file.fileno()
        with contextlib.suppress(OSError):  # not every file system can
            read_bytes = os.lseek(descriptor, 0, os.SEEK_CUR)
            system_calls.call("fallocate", descriptor, _PUNCH_HOLE, 0, read_bytes)

    def _print(self, text: str) -> None:
        data = os.fsencode(self._prefix + text)
        with _printing:
            console.write(self._descriptor, data)
            if any(word in text for word in self._filters):
                with contextlib.suppress(OSError), self._filtered.open("ab") as file:
                    file.write(data)
