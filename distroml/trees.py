"""A directory as data: its files by their contents. Shipped code is a tree, and so is what a script has written.

The contents of a file are a **blob**, named by their BLAKE3. An encoded tree is a blob too, and that name is the tree's. Pure.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec
from blake3 import blake3
from msgspec import Struct

FORMAT = 1


class Entry(Struct, frozen=True, gc=False, omit_defaults=True, kw_only=True):
    """One file, link or empty directory."""

    path: str
    """Relative, with ``/`` between its parts."""
    blob: str = ""
    """Name of a file's contents; empty for links and directories."""
    size_bytes: int = 0
    executable: bool = False
    link: str = ""
    """Where a symbolic link points."""
    modified_ns: int = 0
    """Of what a script wrote, since scripts take the newest file by that; 0 in code."""


class Tree(Struct, frozen=True, gc=False, kw_only=True):
    """Entries in the order of their paths."""

    format: int = FORMAT
    entries: tuple[Entry, ...] = ()

    @property
    def size_bytes(self) -> int:
        return sum(entry.size_bytes for entry in self.entries)


_decoder = msgspec.json.Decoder(Tree)


def tree_of(entries: Iterable[Entry]) -> Tree:
    """Equal entries give an equal tree, in whatever order they were found."""
    return Tree(entries=tuple(sorted(entries, key=lambda entry: entry.path)))


def encode(tree: Tree) -> bytes:
    return msgspec.json.encode(tree)


def decode(data: bytes) -> Tree:
    return _decoder.decode(data)


def name_of(data: bytes) -> str:
    """The name of a blob with these contents."""
    return blake3(data).hexdigest()
