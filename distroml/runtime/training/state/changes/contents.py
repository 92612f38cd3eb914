"""Which values of attributes are state, as opposed to references to the model, open files and the like."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterable
from typing import Any
from zlib import crc32

import numpy as np
from torch import Tensor, nn

from distroml.runtime.training.state.changes.place import Place, is_number
from distroml.runtime.training.state.changes.source import table_of
from distroml.runtime.training.state.values.plain_values import Aside, to_plain
from distroml.runtime.training.state.values.tensor_bytes import tensor_view, why_not_storable

SCALARS = (int, float, bool, str, type(None), np.generic)
COLLECTIONS = (list, tuple, dict, set, deque)
MAX_NESTING = 4
MAX_MEMBERS = 1024
"""A longer collection holds data."""
MAX_MARKED_BYTES = 1024 * 1024
MODULE_OWN = frozenset(vars(nn.Module()))
"""The attributes that every module has."""


def members(collection: Any) -> Iterable[Any]:
    """Those that are looked into. Of a long history or table the first one stands for all: each step would search it."""
    found = collection.values() if isinstance(collection, dict) else collection
    if len(collection) <= MAX_MEMBERS:
        return found
    first = next(iter(found))
    return found if isinstance(first, Tensor) and first.dim() else [first]


def refill(collection: Any, before: Any) -> None:
    """Give it the members that it had."""
    if isinstance(collection, tuple):
        return
    collection.clear()
    if isinstance(collection, (list, deque)):
        collection.extend(before)
    else:
        collection.update(before)


def is_data(value: object, depth: int = MAX_NESTING) -> bool:
    """Whether it is a number, a text, a tensor or an array, or a collection of them."""
    if isinstance(value, Tensor):
        return not isinstance(value, nn.Parameter)
    if isinstance(value, COLLECTIONS):
        return depth > 0 and all(is_data(one, depth - 1) for one in members(value))
    return isinstance(value, (*SCALARS, np.ndarray))


def mark_of(value: Any) -> str:
    """Differs once a number or a small tensor has changed; empty for anything else."""
    if type(value) is Tensor and not (
        why_not_storable(value) or value.is_meta or value.requires_grad
    ):
        is_small = 0 < value.nbytes <= MAX_MARKED_BYTES
        return repr(crc32(tensor_view(value.clone()))) if is_small else ""
    return repr(value) if is_number(value) else ""


def has_state_dict(thing: object) -> bool:
    can = all(callable(getattr(thing, call, None)) for call in ("state_dict", "load_state_dict"))
    return can and not isinstance(thing, type)


def marks_set_up(place: Place, carried: Container[int]) -> bool:
    """Whether it is a flag for something that each process does for itself, such as opening a file or registering a hook."""
    if None in place.guards:
        return True
    made = (table_of(*one).get(one[1]) for one in place.guards if one)
    return not all(is_data(one) or id(one) in carried for one in made)


def keeps_own_sums(thing: object) -> bool:
    """Whether it is a metric of torchmetrics, which each worker feeds with its own samples."""
    return callable(getattr(thing, "persistent", None))


def plain_form(place: Place, aside: Aside) -> tuple[Any, Aside]:
    """The value as JSON holds it, and its tensors, under names that begin as those of ``aside``."""
    own = Aside(f"{aside.prefix}attributes/")
    return to_plain(place.value, place.path, own), own
