"""Copies of the values of a loader's variables, which can be compared, pickled, and written back in another process."""

from __future__ import annotations

import operator
import os
from collections import deque
from enum import Enum
from typing import Any, NamedTuple

import numpy as np
import torch

from distroml.runtime.training.state.values.variables import members, native
from distroml.runtime.training.state.values.variables.decoding import decode
from distroml.runtime.training.state.values.variables.encoding import encode
from distroml.runtime.training.state.values.variables.kinds import SCALARS, info_of
from distroml.runtime.training.state.values.variables.search import Path

MAX_ITEMS, MAX_BYTES = 2**18, 2 * 2**20
"""The size limits for recording a container or array.

A replay sees a larger one only with the value that it had at the step boundary.
"""


class Special(Enum):
    """A placeholder for the value of a variable."""

    ABSENT = "the attribute does not exist"
    OWN_PID = "the id of the process, by which loading code notices that it was forked"


ABSENT = Special.ABSENT

Values = dict[Path, Any]
"""Variable values by path. Each is a scalar, a ``Special``, a ``GeneratorState`` or ``Contents``."""


class GeneratorState(bytes):
    """The state of a random generator."""


class Contents(NamedTuple):
    """An encoded container or array."""

    data: bytes
    buffers: list[bytes]
    is_in_place: bool
    """Whether the object was modified in place, and so must be restored in place for other references to see it."""


def is_scalar(value: object) -> bool:
    return type(value) in SCALARS or value is ABSENT


def portable(key: members.Key, scalar: object) -> object:
    """Return ``scalar``, or a placeholder if ``key`` names a pid and the value is this process's."""
    return Special.OWN_PID if "pid" in str(key).lower() and scalar == os.getpid() else scalar


def without_unused_generators(before: Values, after: Values) -> Values:
    """Return ``before`` without the generators whose state is the same in ``after``."""
    return {
        path: value
        for path, value in before.items()
        if type(value) is not GeneratorState or after.get(path) != value
    }


def shallow_copy(value: Any) -> Any:
    """Copy a standard container or an array in host memory. Returns None for a large one, and for any other value."""
    if type(value) in (list, dict, deque, set):
        return value.copy() if len(value) <= MAX_ITEMS else None
    if not native.is_dense(value) or value.nbytes > MAX_BYTES or native.is_mapped(value):
        return None
    if isinstance(value, np.ndarray):
        return value.copy()
    return value.detach().clone() if value.is_cpu else None


def differs_from_copy(value: Any, copy: Any) -> bool:
    """Return whether a value has changed since its ``shallow_copy``, without calling any ``__eq__``."""
    if isinstance(copy, np.ndarray):
        return bool(value.tobytes() != copy.tobytes())
    if isinstance(copy, torch.Tensor):
        return value.shape != copy.shape or not torch.equal(value, copy)
    if len(value) != len(copy):
        return True
    if type(copy) is dict:
        value, copy = value.values(), copy.values()
    return type(copy) is not set and not all(map(operator.is_, list(value), copy))


def contents_of(value: object, *, is_in_place: bool) -> Contents | None:
    """Encode plain data. Return None if it is too large or holds objects that a copy could not replace."""
    is_data = ("container", "array")
    encoded = encode(value, lambda value: None if info_of(type(value)).kind in is_data else 0)
    if encoded.obstacle or encoded.references or encoded.size_bytes > MAX_BYTES:
        return None
    return Contents(encoded.data, [*map(bytes, encoded.buffers)], is_in_place)


def write(owner: Any, key: members.Key, value: object) -> None:
    """Set a member of ``owner`` to a scalar or ``Contents``, or delete it if ``value`` is ``ABSENT``."""
    if value is ABSENT:
        members.delete(owner, key)
        return
    if isinstance(value, Contents):
        is_in_place, live = value.is_in_place, members.members_of(owner).get(key)
        value = decode(value.data, value.buffers)
        if is_in_place and _fill(live, value):
            return
    members.assign(owner, key, os.getpid() if value is Special.OWN_PID else value)


def _fill(live: Any, value: Any) -> bool:
    if type(live) is not type(value) or getattr(live, "shape", 0) != getattr(value, "shape", 0):
        return False
    if native.is_dense(live):
        live[...] = value
    else:
        members.set_items(live, members.items_of(value))
    return True
