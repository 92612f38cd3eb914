"""A script's settings: the values that its variables and optimizers have when it comes to its loop."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePath
from typing import Any, Final

MAX_SETTINGS, MAX_ITEMS, MAX_CHARACTERS, MAX_NESTING = 20_000, 256, 4096, 4
OPAQUE: Final = b""
"""The setting for a value that is not plain. One whose digest is known has that instead."""

Path = tuple[str | int, ...]
Settings = dict[Path, Any]

noted: Settings = {}
"""The settings of this process."""


def note(path: Path, value: object, digest: bytes = OPAQUE) -> None:
    """Add a value to ``noted``, a dict key by key. One that is not plain is known only by its ``digest``."""
    for inner, setting in _flattened(path, value, MAX_NESTING):
        if inner == path and setting == OPAQUE:
            setting = digest
        if setting != OPAQUE and len(noted) < MAX_SETTINGS:
            noted[inner] = setting


def plain(value: Any, depth: int = MAX_NESTING) -> Any:
    """Return a small value as numbers, strings and tuples, or else ``OPAQUE``."""
    kind = type(value)
    if value is None or kind in (bool, int) or (kind is str and len(value) <= MAX_CHARACTERS):
        return value
    if issubclass(kind, float):
        return "nan" if value != value else float(value)
    if issubclass(kind, PurePath):
        return str(value)
    if kind in (list, tuple) and depth and len(value) <= MAX_ITEMS:
        items = tuple(plain(item, depth - 1) for item in value)
        return OPAQUE if OPAQUE in items else items
    return OPAQUE


def key_of(path: Path) -> Path:
    """Return a path without its function, which an edit may rename, or introduce around the top of the script."""
    return path[1:] if path[0] == "__main__" or "()" in str(path[0]) else path


def _flattened(path: Path, value: Any, depth: int) -> Iterator[tuple[Path, Any]]:
    if not (issubclass(type(value), dict) and depth and dict.__len__(value) <= MAX_ITEMS):
        yield path, plain(value)
        return
    for key, item in dict.items(value):
        if type(key) in (str, int):
            yield from _flattened((*path, key), item, depth - 1)
