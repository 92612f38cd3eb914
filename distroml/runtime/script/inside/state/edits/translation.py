"""Adapts a value from a snapshot to this process, which may have other credentials, and its project in another folder."""

from __future__ import annotations

import os
import re
from collections.abc import Container, Iterable, Mapping
from pathlib import PurePath
from typing import Any, Final

from distroml.runtime.script.inside.state.edits import credentials
from distroml.runtime.training.state.values.variables import members
from distroml.runtime.training.state.values.variables.kinds import info_of

MAX_NESTING: Final = 8

moved: dict[str, str] = {}
"""The folders of the earlier start's project, each with this start's, while its state is being loaded."""


def moved_text(text: str, folders: Mapping[str, str]) -> str:
    """Return a text in which each path within one of the ``folders`` leads to that folder's new place. Pure."""
    if not any(old in text for old in folders):
        return text
    # A copy may lie within its original, so a path in the copy stays too.
    places = {new: new for new in folders.values()} | {**folders}
    olds = "|".join(map(re.escape, sorted(places, key=len, reverse=True)))
    return re.sub(rf"(?<![\w.-])(?:{olds})(?![^/])", lambda match: places[match[0]], text)


def is_needed_for(parts: Iterable[bytes]) -> bool:
    """Return whether a serialized value may have something to translate. A ``Path`` is serialized name by name."""
    words = [os.fsencode(word) for word in (credentials.MARK, *map(os.path.basename, moved))]
    return any(word in part for part in parts for word in words)


def translated(value: Any, live: Container[int] = (), depth: int = MAX_NESTING) -> Any:
    """Return a decoded value with its strings and paths adapted. Containers and records are changed in place.

    Args:
        live: the ids of this process's own objects, to which the value may refer.
    """
    if type(value) is str:
        return moved_text(credentials.put_in(value), moved)
    if issubclass(type(value), PurePath):
        return value if (text := translated(str(value))) == str(value) else type(value)(text)
    info = info_of(type(value))
    if not depth or id(value) in live or info.kind not in ("container", "record"):
        return value
    if info.kind == "record":
        for name, old in members.attributes_of(value).items():
            if (new := translated(old, live, depth - 1)) is not old:
                members.set_attribute(value, name, new)
        return value
    before = members.items_of(value)
    items = [translated(item, live, depth - 1) for item in before]
    if all(new is old for new, old in zip(items, before, strict=True)):
        return value
    if info.base in (tuple, frozenset):
        return members.immutable(type(value), items)
    members.set_items(value, items)
    return value
