"""A script's settings: the values that its variables, optimizers and schedulers have when it comes to its loop."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import PurePath
from typing import Any, Final

from distroml.runtime.script.inside.state.edits import credentials
from distroml.runtime.training.state.values.variables import members
from distroml.runtime.training.state.values.variables.kinds import info_of

MAX_SETTINGS, MAX_ITEMS, MAX_CHARACTERS, MAX_NESTING = 20_000, 256, 4096, 4
OPAQUE: Final = b""
"""The setting for a value that is not plain. One whose digest is known has that instead."""
EXTENT: Final = "#extent"
"""The last part of the path for the shape or the length of such a value. Unseeded data has the same in every start."""
SEED: Final = ("torch.initial_seed()",)
"""The key of torch's seed, which is None if the script has set none."""

Path = tuple[str | int, ...]
Settings = dict[Path, Any]

noted: Settings = {}
"""The settings of this process."""


def note(path: Path, value: object, digest: bytes = OPAQUE) -> None:
    """Add a value to ``noted``, a dict key by key. One that is not plain is known only by its ``digest`` and extent."""
    for inner, setting in _flattened(path, value, MAX_NESTING):
        if len(noted) >= MAX_SETTINGS:
            return
        if setting != OPAQUE:
            noted[inner] = setting
        elif inner == path and digest:
            noted[path] = digest
            if (size := extent(value)) is not None:
                noted[(*path, EXTENT)] = size


def plain(value: Any, depth: int = MAX_NESTING) -> Any:
    """Return a small value as numbers, strings and tuples, or else ``OPAQUE``. Secrets are masked."""
    kind = type(value)
    if value is None or kind in (bool, int):
        return value
    if issubclass(kind, float):
        return "nan" if value != value else float(value)
    if issubclass(kind, PurePath) or (kind is str and len(value) <= MAX_CHARACTERS):
        return credentials.masked(str(value))
    if kind in (list, tuple) and depth and len(value) <= MAX_ITEMS:
        items = tuple(plain(item, depth - 1) for item in value)
        return OPAQUE if OPAQUE in items else items
    return OPAQUE


def are_alike(first: object, second: object) -> bool:
    """Return whether two values are known to be equal, since they are plain, or dicts of plain values."""
    one, other = (dict(_flattened((), value, MAX_NESTING)) for value in (first, second))
    return one == other and OPAQUE not in one.values()


def extent(value: Any) -> tuple[int, ...] | int | None:
    """Return the shape of an array or a table, the length of a container, or None."""
    info = info_of(type(value))
    if info.kind == "array" or (info.kind == "table" and "shape" in info.defines and not info.is_users):  # fmt: skip
        return tuple(map(int, value.shape))
    if type(value) is range:
        return len(value)
    return members.length_of(value) if info.kind == "container" else None


def key_of(path: Path) -> Path:
    """Return a path without its function, which an edit may rename, or introduce around the top of the script."""
    return path[1:] if is_in_script(path) else path


def is_in_script(path: Path) -> bool:
    """Return whether a path begins at a variable of the script or of its functions, and not at a framework's object."""
    return path[0] == "__main__" or "()" in str(path[0])


def _flattened(path: Path, value: Any, depth: int) -> Iterator[tuple[Path, Any]]:
    if not (issubclass(type(value), dict) and depth and dict.__len__(value) <= MAX_ITEMS):
        yield path, plain(value)
        return
    for key, item in dict.items(value):
        if type(key) in (str, int):
            yield from _flattened((*path, key), item, depth - 1)
