"""Additions to a node's copies of compiled files, within their limits."""

from __future__ import annotations

import contextlib
import json
import os
import struct
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

from distroml.common.files import replacing
from distroml.runtime.script.inside.injected.compiled import copies
from distroml.runtime.script.inside.injected.compiled.copies import Copies
from distroml.runtime.workspace.workdir.layout import Check, RunDirectory, locked

MAX_BYTES: Final = 4 * 2**30
MAX_FILES: Final = 40_000
"""The limits on one job's copies on a node."""
_ELF: Final = struct.Struct("=5s35xQ10xHH2x")
"""A 64-bit ELF header's magic number, and the offset, entry size and length of the table that ends the file."""


class Room:
    """What is left of a node's limits, given the names of its copies."""

    def __init__(self, names: Collection[str]) -> None:
        self._files = MAX_FILES - len(names)
        self._bytes = MAX_BYTES - sum(map(copies.size_of, names))

    def take(self, size_bytes: int) -> bool:
        """Count one more file if it fits, and return whether it does."""
        fits = self._files > 0 and size_bytes <= self._bytes
        if fits:
            self._files, self._bytes = self._files - 1, self._bytes - size_bytes
        return fits


class Additions:
    """The access of the one worker that may add to the node's copies. All methods can raise ``OSError``."""

    def __init__(self, run: RunDirectory) -> None:
        self._run, self._copies = run, Copies(str(run.handover))
        self._draft = Path(self._copies.folder, "draft")
        self.held = self._copies.held()
        self._room = Room(self.held.values())
        self.added = self.added_bytes = self.left_out = 0
        """The files that were added, and the number of those for which there was no room."""
        os.makedirs(self._copies.files, exist_ok=True)

    def add(
        self, key: str, size_bytes: int, read: Callable[[int], bytes | None], expected: str = ""
    ) -> None:
        """Store a copy if there is room, unless its contents differ from those that the name ``expected`` describes."""
        if not (self._run.can_hand_over(size_bytes) and self._room.take(size_bytes)):
            self.left_out += 1
            return
        try:
            name = copies.copy(read, key, str(self._draft))
            if expected in ("", name):
                self._draft.replace(Path(self._copies.files, name))
                self.held[key] = name
                self.added, self.added_bytes = self.added + 1, self.added_bytes + size_bytes
        finally:
            self._draft.unlink(missing_ok=True)

    def collect(self, entry: str, path: Path) -> None:
        """Store a copy of a file in torch's cache, unless the node has one, or it could fail a script elsewhere."""
        key = copies.key_of(entry)
        if key not in self.held and is_portable(entry.partition(" ")[2], path):
            with path.open("rb") as file:
                self.add(key, path.stat().st_size, file.read)

    def extend_list(self, rank: int, entries: Iterable[str]) -> None:
        """Add those of ``entries`` to a rank's list of which the node has a copy."""
        listed = self._copies.entries(rank)
        held = (entry for entry in entries if copies.key_of(entry) in self.held)
        extended = list(dict.fromkeys([*listed, *held]))[: copies.MAX_ENTRIES]
        if extended != listed:
            with replacing(Path(self._copies.list_of(rank)), self._draft):
                self._draft.write_text("".join(f"{entry}\n" for entry in extended))


@contextlib.contextmanager
def adding(run: RunDirectory, check: Check) -> Iterator[Additions]:
    """Wait until no other worker of the node adds copies, so that what the ranks share is copied once."""
    with locked(run.handover / copies.FOLDER / "adding.lock", check):
        yield Additions(run)


def is_portable(name: str, path: Path) -> bool:
    """Return whether a file of torch's cache is whole, as far as its format shows, and needs no other file.

    Raises:
        OSError: it cannot be read.
    """
    if name.startswith((*copies.GRAPHS, copies.TRACES)):
        # With ``cpp_wrapper``, a graph loads GPU kernels from files that it names. Torch survives a damaged pickle.
        return b"loadKernel(" not in path.read_bytes()
    if name.endswith(".so"):  # a linker that was killed leaves a part of it
        with path.open("rb") as file:
            header = file.read(_ELF.size).ljust(_ELF.size, b"\0")
        magic, offset, entry_bytes, count = _ELF.unpack(header)
        return bool(
            magic == b"\x7fELF\2" and 0 < offset + entry_bytes * count <= path.stat().st_size
        )
    if name.endswith(".best_config"):
        try:
            json.loads(path.read_bytes())
        except ValueError:
            return False
    return True  # gcc checks a precompiled header itself
