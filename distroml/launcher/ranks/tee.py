"""Follows a rank's log file and prints its lines behind a prefix, for ``--tee``."""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from distroml.launcher import console

POLL_S: Final = 0.1
MAX_LINE_CHARACTERS: Final = 2**20

_printing = threading.Lock()


class Tee:
    """A thread that copies a growing log file to the console, so that a slow console blocks nothing else.

    Args:
        filters: a line that contains one of them is also appended to ``filtered``.
    """

    def __init__(
        self, path: Path, descriptor: int, prefix: str, filters: Sequence[str], filtered: Path
    ) -> None:
        self._descriptor, self._prefix = descriptor, prefix
        self._filters, self._filtered = filters, filtered
        # As under torchrun, each state of a progress bar becomes a line.
        self._file = path.open(errors="surrogateescape")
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

    def _print(self, text: str) -> None:
        data = os.fsencode(self._prefix + text)
        with _printing:
            console.write(self._descriptor, data)
            if any(word in text for word in self._filters):
                with contextlib.suppress(OSError), self._filtered.open("ab") as file:
                    file.write(data)
