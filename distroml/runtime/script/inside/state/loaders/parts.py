"""Finds the data in a loop's item, and leaves out what differs by nature, such as a timestamp."""

from __future__ import annotations

import dataclasses
from collections import UserDict
from collections.abc import Iterable, Iterator
from itertools import islice
from typing import Any, Final

import numpy as np
from torch import Tensor, nn

from distroml.runtime.training.state.values.tensor_bytes import why_not_storable
from distroml.runtime.training.state.values.variables.native import local_of

MAX_PARTS: Final = 64
MAX_VISITS: Final = 1024
MAX_DEPTH: Final = 6


def parts_of(item: object) -> dict[str, Any]:
    """Return the tensors, arrays, and lists of numbers or texts in ``item``, by paths such as ``[1]['labels']``.

    Single numbers and other objects are left out. So are single texts, unless the item has nothing else.
    """
    parts, texts = {}, {}
    for path, value in islice(_leaves("", item, MAX_DEPTH), MAX_VISITS):
        kind = type(value)
        if issubclass(kind, Tensor):
            if not why_not_storable(local := local_of(value)):
                parts[path] = local
        elif _is_column(value) or (issubclass(kind, np.ndarray) and not value.dtype.hasobject):
            parts[path] = value
        elif kind in (str, bytes):
            texts[path] = value
        if len(parts) == MAX_PARTS:
            break
    return parts or dict(islice(texts.items(), MAX_PARTS))


def _leaves(path: str, value: Any, depth: int) -> Iterator[tuple[str, Any]]:
    yield path, value
    if depth and not _is_column(value):
        for name, member in _members(value):
            yield from _leaves(path + name, member, depth - 1)


def _members(value: Any) -> Iterable[tuple[str, object]]:
    kind = type(value)
    if issubclass(kind, list | tuple):
        return ((f"[{index}]", member) for index, member in enumerate(value))
    if issubclass(kind, dict | UserDict):
        items = dict.items(value) if issubclass(kind, dict) else value.data.items()
        return ((f"[{key!r}]", member) for key, member in items if type(key) in (str, int))
    # A class of batches can move its tensors. Other objects may lead to anything, such as a meter or the model.
    is_batch = dataclasses.is_dataclass(kind) or hasattr(kind, "to") or hasattr(kind, "pin_memory")
    if is_batch and not issubclass(kind, Tensor | nn.Module):
        return ((f".{name}", member) for name, member in getattr(value, "__dict__", {}).items())
    return ()


def _is_column(value: Any) -> bool:
    """Return whether ``value`` has one plain value for each sample. A tuple of numbers is rather an index and a time."""
    if type(value) not in (list, tuple) or not value:
        return False
    kinds = (str, bytes, int, float) if type(value) is list else (str, bytes)
    return type(value[0]) in kinds and len(set(map(type, value))) == 1
