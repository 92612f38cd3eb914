"""Records on a node's disk which ranks write which logs, so that a new process never removes the lines of another rank."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from distroml.common.decoders import decode_msgpack
from distroml.runtime.script.inside.injected.in_place.shared_logs import claims_of
from distroml.runtime.script.inside.state.logs.ends import End


class FirstAppend(msgspec.Struct, frozen=True):
    """The end of a log file just before a step first appended to it.

    It is stored on disk, because the file was still unknown at the preceding step boundary.
    """

    run: bytes
    """A random id that distinguishes this claim from those made before a restart."""
    boundary: int
    end: End
    existed: bool


class Claims:
    """One rank's access to the on-disk record of which ranks write which log files.

    The record has a folder for each log, containing a file for each rank that writes it.
    """

    def __init__(self, folder: str, rank: int) -> None:
        self._folder, self._rank = Path(folder), str(rank)

    def add(self, path: str, first: FirstAppend | None = None) -> None:
        with suppress(OSError):  # without its claim, a log is never truncated
            self._of(path).mkdir(parents=True, exist_ok=True)
            with open(self._of(path) / self._rank, "wb") as file:
                file.write(msgspec.msgpack.encode(first))

    def ranks_of(self, path: str) -> set[int]:
        """Return the ranks that have written this log on this node."""
        try:
            return set(map(int, os.listdir(self._of(path))))
        except OSError:
            return set()

    def first_appends(self, run: bytes, boundary: int) -> Iterator[FirstAppend]:
        """Yield this rank's first appends in ``run`` since ``boundary``."""
        for file in self._folder.glob(f"*/{self._rank}"):
            with suppress(OSError, msgspec.DecodeError):  # a crash may have truncated it
                first = decode_msgpack(file.read_bytes(), type=FirstAppend | None)
                if first is not None and first.run == run and first.boundary >= boundary:
                    yield first

    def _of(self, path: str) -> Path:
        return Path(claims_of(str(self._folder), path))
