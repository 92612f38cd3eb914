"""One process's part in carrying compiled files: it notes those that it uses, and takes those of its rank's list."""

from __future__ import annotations

import contextlib
import json
import os

from .. import line
from .copies import CARRIED, TRACES, Copies, copy, key_of

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable


class Carried:
    """The files of one cache, by their names in a list. All methods can raise ``OSError``, and ``KeyError`` without a rank.

    Args:
        directory: the program directory.
        limit: the most files that it notes.
    """

    def __init__(self, directory: str, find_fingerprint: Callable[[], str], limit: int) -> None:
        self._notes = os.path.join(directory, line.COMPILED)
        self._copies = Copies(os.path.normpath(os.path.join(directory, line.HANDOVER)))
        self._find_fingerprint, self._fingerprint, self._limit = find_fingerprint, "", limit
        self.noted: set[str] = set()
        self._listed: dict[str, str] = {}
        self._version: tuple[int, int] | None = None
        """The rank and the size of the list that was last read."""

    def note(self, name: str, path: str) -> None:
        """Tell the worker of a file that this process uses, if it is of a kind that is carried."""
        if CARRIED.fullmatch(name) and name not in self.noted and len(self.noted) < self._limit:
            self.noted.add(name)
            with open(self._notes, "ab", buffering=0) as notes:
                notes.write(json.dumps([self._entry(name), os.path.abspath(path)]).encode() + b"\n")

    def listed(self) -> dict[str, str]:
        """Return the copies that fit this process, by name. It is the same object until the rank's list changes."""
        rank = int(os.environ["RANK"])
        version = rank, os.stat(self._copies.list_of(rank)).st_size
        if version != self._version:
            held = self._copies.held()
            names = {entry: entry.partition(" ")[2] for entry in self._copies.entries(rank)}
            self._version, self._listed = version, {}
            for entry, name in names.items():
                if entry == self._entry(name) and key_of(entry) in held:
                    self._listed[name] = held[key_of(entry)]
        return self._listed

    def take(self, name: str, target: str, change: Callable[[str], object] = bool) -> None:
        """Put a listed copy in its place, or drop it if it is damaged. ``change`` gets the path of its draft."""
        stored, folder = self._listed[name], os.path.dirname(target)
        source = os.path.join(self._copies.files, stored)
        # Torch takes every file beside a graph for a graph.
        draft = os.path.join(os.path.dirname(folder), f".{os.urandom(8).hex()}.tmp")
        os.makedirs(folder, exist_ok=True)
        try:
            with open(source, "rb") as file:
                is_intact = copy(file.read, key_of(self._entry(name)), draft) == stored
            if is_intact:
                change(draft)
                os.rename(draft, target)
            else:
                os.unlink(source)
        finally:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(draft)

    def _entry(self, name: str) -> str:
        self._fingerprint = self._fingerprint or self._find_fingerprint()
        owner = f"-{os.environ['RANK']}" if name.startswith(TRACES) else ""
        return f"{self._fingerprint}{owner} {name}"
