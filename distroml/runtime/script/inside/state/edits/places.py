"""How the folders and files of a start differ from those of the start whose state it continues from."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping
from types import MappingProxyType
from typing import NamedTuple

from distroml.model.trees import is_within


class Places(NamedTuple):
    """The differences between two starts that concern files. All paths are absolute, with their links resolved."""

    moved: Mapping[str, str] = MappingProxyType({})
    """The earlier start's working directory and script folder, each with this start's, if the project was moved or copied."""
    left: frozenset[str] = frozenset()
    """The paths that the earlier start's values named, and for which this start has others. They are not this start's."""
    named: frozenset[str] = frozenset()
    """The paths that this start has in their place. They stand for no earlier ones."""
    is_changed: bool = False
    """Whether the user has changed code, arguments, configuration or data, so that what the setup writes is news."""
    is_branch: bool = False
    """Whether the state is a copy from another state directory, whose run keeps all that it has written."""


def replaced_by(
    values: Iterable[tuple[object, object]], directory: str, outputs: Collection[str]
) -> set[tuple[str, str]]:
    """Return the existing paths for which changed values stand, each with the path that takes its place.

    Args:
        values: pairs of an old and a new value, which may be paths, or parts of a name such as ``runs/lr-0.1``.
        outputs: the paths that this start's setup has made or written.
    """
    pairs = set[tuple[str, str]]()
    for old, new in values:
        if {type(old), type(new)} - {str, int, float} or old == new or "" in (old, new):
            continue
        if isinstance(old, str) and isinstance(new, str):
            pairs.add((os.path.join(directory, old), os.path.join(directory, new)))
        for path in outputs:
            start = len(directory) if path.startswith(directory + os.sep) else 0
            if (at := path.find(str(new), start)) >= 0:
                rest = path[at + len(str(new)) :].partition(os.sep)[0]
                pairs.add((f"{path[:at]}{old}{rest}", f"{path[:at]}{new}{rest}"))
    real = {(os.path.realpath(old), os.path.realpath(new)) for old, new in pairs if os.path.exists(old)}  # fmt: skip
    return {(old, new) for old, new in real if not is_within(directory, old.rstrip("/"))}
