"""Serializes and restores registered objects other than modules and optimizers.

Objects are restored in place, because the script holds references to them.
"""

from __future__ import annotations

import dataclasses
from argparse import Namespace
from collections import deque
from enum import Enum
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.script.inside.state.capture import plain_bytes
from distroml.runtime.training.state.values.stateful import has_state_dict

_CONTAINERS = (dict, list, set, deque, Tensor, np.ndarray)


def can_restore(thing: object) -> bool:
    """Return whether the object's state can be restored in place."""
    return has_state_dict(thing) or _is_record(thing) or isinstance(thing, _CONTAINERS)


def encode(thing: Any, name: str) -> bytes:
    """Serialize an object's state.

    Raises:
        DistroMLError: the state contains something that is not a plain value.
    """
    try:
        return plain_bytes.dumps(_state_of(thing), name)
    except plain_bytes.NotPlain as problem:
        raise DistroMLError(
            f"distroml.elastic: {problem}, which cannot be sent to another worker. Keep numbers, text, tensors, "
            "arrays, and lists, tuples, sets or dicts of them; register objects that have a state_dict by themselves."
        ) from None


def restore(thing: Any, name: str, data: bytes, device: torch.device) -> None:
    """Restore an object in place from the ``data`` that ``encode`` returned."""
    saved = plain_bytes.loads(data, device)
    if has_state_dict(thing):
        thing.load_state_dict(saved)
    elif isinstance(thing, Tensor):
        thing.data = saved if thing.shape != saved.shape else thing.data.copy_(saved.detach())
    elif encode(thing, name) != data:
        _updated(thing, saved)


def _is_record(obj: object) -> bool:
    has_fields = dataclasses.is_dataclass(obj) and not isinstance(obj, type)
    return isinstance(obj, SimpleNamespace | Namespace) or has_fields


def _state_of(obj: Any) -> Any:
    if has_state_dict(obj):
        return obj.state_dict()
    return vars(obj) if isinstance(obj, SimpleNamespace | Namespace) else obj


def _updated(live: Any, saved: Any) -> Any:
    """Update ``live`` in place to equal ``saved`` and return it; if that is impossible, return
    ``saved``."""
    if isinstance(live, SimpleNamespace | Namespace):
        _updated(vars(live), saved)
    elif _is_record(live) and isinstance(saved, dict):
        for field, value in saved.items():
            object.__setattr__(live, field, _inner(getattr(live, field, None), value))
    elif isinstance(live, dict) and isinstance(saved, dict):
        items = {key: _inner(live.get(key), value) for key, value in saved.items()}
        live.clear()
        live.update(items)
    elif isinstance(live, list | deque) and isinstance(saved, list | deque):
        live.clear()
        live.extend(saved)
    elif isinstance(live, set) and isinstance(saved, set):
        live.clear()
        live.update(saved)
    elif isinstance(live, np.ndarray):
        live[...] = saved
    else:
        return saved
    return live


def _inner(live: Any, saved: Any) -> Any:
    """Return the restored value of a container's member, updating ``live`` in place where that is safe.

    Arrays and tensors are replaced, because the step may have stored one that shares memory with another object.
    """
    if isinstance(live, Enum):
        return next((member for member in type(live) if member.value == saved), saved)
    return saved if isinstance(live, np.ndarray) else _updated(live, saved)
