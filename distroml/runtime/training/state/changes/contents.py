"""Distinguishes attribute values that are training state from references to the model, open files and the like."""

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
"""The length above which a collection is assumed to hold data and is not searched in full."""
MAX_MARKED_BYTES = 1024 * 1024
OF_ATTRIBUTES = "attributes/"
"""The prefix of the names under which the tensors in attributes are saved."""
MODULE_OWN = frozenset(vars(nn.Module()))
"""The attributes that every module has."""


def members(collection: Any) -> Iterable[Any]:
    """Return the members of a collection to inspect.

    To keep steps fast, a long collection is represented by its first member, unless that is a non-scalar tensor.
    """
    values = collection.values() if isinstance(collection, dict) else collection
    if len(collection) <= MAX_MEMBERS:
        return values
    first = next(iter(values))
    return values if isinstance(first, Tensor) and first.dim() else [first]


def refill(collection: Any, before: Any) -> None:
    """Replace a collection's contents with ``before``, in place. Tuples are left unchanged."""
    if isinstance(collection, tuple):
        return
    collection.clear()
    if isinstance(collection, (list, deque)):
        collection.extend(before)
    else:
        collection.update(before)


def is_data(value: object, depth: int = MAX_NESTING) -> bool:
    """Return whether a value is a scalar, string, non-parameter tensor, array or a collection of these."""
    if isinstance(value, Tensor):
        return not isinstance(value, nn.Parameter)
    if isinstance(value, COLLECTIONS):
        return depth > 0 and all(is_data(member, depth - 1) for member in members(value))
    return isinstance(value, (*SCALARS, np.ndarray))


def mark_of(value: Any) -> str:
    """Return a fingerprint of a number or small tensor, or an empty string for any other value."""
    if type(value) is Tensor and not (
        why_not_storable(value) or value.is_meta or value.requires_grad
    ):
        is_small = 0 < value.nbytes <= MAX_MARKED_BYTES
        return repr(crc32(tensor_view(value.clone()))) if is_small else ""
    return repr(value) if is_number(value) else ""


def marks_set_up(place: Place, carried: Container[int]) -> bool:
    """Return whether an attribute guards per-process setup, such as opening a file or registering a hook.

    ``carried`` holds the IDs of objects that are saved with the state. Creating those does not count as setup.
    """
    if None in place.guards:
        return True
    guarded = (table_of(*guard).get(guard[1]) for guard in place.guards if guard)
    return not all(is_data(item) or id(item) in carried for item in guarded)


def keeps_own_sums(thing: object) -> bool:
    """Return whether an object looks like a torchmetrics metric, which accumulates one worker's samples."""
    return callable(getattr(thing, "persistent", None))


def plain_form(place: Place, aside: Aside) -> tuple[Any, Aside]:
    """Encode an attribute's value as JSON data, and return it with its tensors under the prefix of ``aside``."""
    own = Aside(aside.prefix + OF_ATTRIBUTES)
    return to_plain(place.value, place.path, own), own
