"""Helpers that read a fine-tune's fields by dotted path and raise errors about them."""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce
from typing import Any, Final, NoReturn

from distroml.errors import InvalidSpec

ARGS: Final = "huggingface.args"


def value_at(owner: Any, path: str) -> Any:
    """Return the attribute of ``owner`` at a dotted path, or None if a section on the path is None."""
    names = filter(None, path.split("."))
    return reduce(lambda value, name: None if value is None else getattr(value, name), names, owner)


def written_at(document: Any, path: str) -> Any:
    """Return the value at a dotted path of a raw document, or None if it is absent."""
    for name in filter(None, path.split(".")):
        document = document.get(name) if isinstance(document, Mapping) else None
    return document


def refuse(field: str, why: str) -> NoReturn:
    raise InvalidSpec(f"{field} {why}.", field=field)
