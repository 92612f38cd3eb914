"""Lossless JSON encoding of nested values, with tags for non-JSON types and tensors stored separately.

JSON has no infinities, no tuples, no keys that are numbers and no certain order of keys; optimizers, schedulers and users
keep all of these. A tag is a dict with one key, such as ``{"$tuple": [1, 2]}``.
"""

from __future__ import annotations

import dataclasses
import math
from base64 import b64decode, b64encode
from collections import Counter, defaultdict, deque
from collections.abc import Callable
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import numpy as np
import torch
from torch import Tensor

from distroml.common.decoders import convert
from distroml.runtime.training.state.values.memory_layout import (
    kept_strides,
    laid_out,
    usual_strides,
)
from distroml.runtime.training.state.values.tensor_bytes import why_not_storable

_ITEMS, _TENSOR, _ARRAY = "$items", "$tensor", "$array"
EXACT = "$exact"
"""The tag of an exactly encoded value that is stored among untagged ones."""
_FACTORIES = {kind.__name__: kind for kind in (int, float, str, list, dict, set, bool, tuple)}
"""The supported factories of a ``defaultdict``; others are functions, which cannot be saved."""
_DATED = {kind.__name__: kind for kind in (datetime, date, time, timedelta, UUID, Decimal)}
"""Types that msgspec converts to and from strings."""
MAX_NAME_CHARS = 512
"""The maximum length of an extracted tensor's name. Longer names are truncated, and numbered on collision."""

_TAGGED: dict[type, tuple[str, Callable[[Any], Any], Callable[[Any], Any]]] = {
    tuple: ("$tuple", list, tuple),
    set: ("$set", list, set),
    frozenset: ("$frozenset", list, frozenset),
    bytes: ("$bytes", lambda value: b64encode(value).decode(), b64decode),
    bytearray: (
        "$bytearray",
        lambda value: b64encode(value).decode(),
        lambda text: bytearray(b64decode(text)),
    ),
    complex: ("$complex", repr, complex),
    deque: (
        "$deque",
        lambda value: [list(value), value.maxlen],
        lambda parts: deque(parts[0], parts[1]),
    ),
    Counter: ("$counter", dict, Counter),
    torch.dtype: (
        "$dtype",
        lambda value: str(value).removeprefix("torch."),
        lambda name: getattr(torch, name),
    ),
    torch.device: ("$device", str, torch.device),
    torch.Size: ("$size", list, torch.Size),
}
"""The tag, encoder and decoder of each type."""
_UNTAGGED: dict[str, Callable[[Any], Any]] = {tag: back for tag, _, back in _TAGGED.values()} | {
    "$float": float,
    "$list": list,
    EXACT: lambda value: value,
    "$int": int,
    "$defaultdict": lambda parts: defaultdict(_FACTORIES.get(parts[0]), parts[1]),
    "$dated": lambda parts: convert(parts[1], _DATED[parts[0]]),
    "$number": lambda parts: np.frombuffer(b64decode(parts[1]), parts[0])[0],
}
_TAGS = frozenset((*_UNTAGGED, _ITEMS, _TENSOR, _ARRAY))


class Aside:
    """Collects the tensors that ``to_plain`` extracts from a value, and describes the objects that it cannot encode.

    Each tensor is stored once, under a unique name that starts with ``prefix``.
    """

    def __init__(self, prefix: str = "") -> None:
        self.tensors: dict[str, Tensor] = {}
        self.problems: list[str] = []
        """Descriptions of the values that could not be encoded and were replaced by None."""
        self.prefix = prefix
        self._names: dict[int, str] = {}

    def put(self, tensor: Tensor, name: str) -> str:
        """Add ``tensor`` and return its name."""
        if id(tensor) not in self._names:
            wanted = (self.prefix + name)[:MAX_NAME_CHARS] or "it"
            free, number = wanted, 1
            while free in self.tensors:
                number += 1
                free = f"{wanted}#{number}"
            self.tensors[free], self._names[id(tensor)] = tensor, free
        return self._names[id(tensor)]


def to_plain(value: Any, name: str, aside: Aside) -> Any:
    """Encode ``value`` as JSON-compatible data.

    Dataclasses and other types that msgspec supports become dicts, lists and strings.

    Args:
        name: the value's path, such as ``optimizer/state/0/exp_avg``, used in errors and tensor names.
        aside: collects tensors and arrays, and records the values that cannot be encoded.
    """
    kind = type(value)
    if value is None or kind in (bool, str):
        return value
    if kind is int:
        return value if -(2**63) <= value < 2**64 else {"$int": str(value)}
    if kind is float:
        return value if math.isfinite(value) else {"$float": repr(value)}
    if isinstance(value, Tensor) and (odd := why_not_storable(value)):
        aside.problems.append(f"'{name}' is {odd}")
        return None
    if isinstance(value, Tensor):
        return {_TENSOR: _described(value, aside.put(value, name))}
    if kind is list:
        return [to_plain(item, f"{name}/{at}", aside) for at, item in enumerate(value)]
    if kind in _TAGGED:
        tag, written, _ = _TAGGED[kind]
        return {tag: to_plain(written(value), name, aside)}
    if isinstance(value, defaultdict) and (
        value.default_factory is None or value.default_factory in _FACTORIES.values()
    ):
        factory = getattr(value.default_factory, "__name__", "")
        return {"$defaultdict": [factory, to_plain(dict(value), name, aside)]}
    if isinstance(value, dict):
        return _plain_dict(value, name, aside)
    if isinstance(value, (np.generic, np.ndarray)):
        return _plain_array(value, name, aside)
    if kind.__name__ in _DATED and kind is _DATED[kind.__name__]:
        return {"$dated": [kind.__name__, msgspec.to_builtins(value)]}
    simpler = _simpler(value)
    if simpler is None:
        aside.problems.append(f"'{name}' is a {kind.__name__}")
    return to_plain(simpler, name, aside)


def is_plain(value: Any) -> bool:
    """Return whether ``value`` survives a JSON round trip unchanged, apart from key order."""
    if isinstance(value, list):
        return type(value) is list and all(map(is_plain, value))
    if isinstance(value, dict):
        keys = all(type(key) is str and key not in _TAGS for key in value)
        return type(value) is dict and keys and all(map(is_plain, value.values()))
    return to_plain(value, "", Aside()) is value


def from_plain(
    value: Any, tensors: dict[str, Tensor] | None = None, device: torch.device | None = None
) -> Any:
    """Decode the output of ``to_plain``. Most dict and list subclasses become plain dicts and lists.

    Args:
        tensors: the tensors that ``to_plain`` extracted, by name.
        device: the device for tensors that were on an accelerator, or None to leave them on the CPU.
    """
    if isinstance(value, list):
        return [from_plain(item, tensors, device) for item in value]
    if not isinstance(value, dict):
        return value
    tag, encoded = next(iter(value.items())) if len(value) == 1 else ("", None)
    if tag == _TENSOR:
        return _found(encoded, tensors or {}, device)
    if tag == _ARRAY:
        return _array(encoded, tensors or {})
    if tag == _ITEMS:
        return dict(from_plain(encoded, tensors, device))
    if tag in _UNTAGGED:
        return _UNTAGGED[tag](from_plain(encoded, tensors, device))
    return {key: from_plain(item, tensors, device) for key, item in value.items()}


def untagged(plain: Any) -> Any:
    """Convert the output of ``to_plain`` to the older untagged format, which loses key order and tuples."""
    if isinstance(plain, list):
        return [untagged(item) for item in plain]
    if not isinstance(plain, dict):
        return plain
    if plain.keys() == {_ITEMS} and all(type(key) is str for key, _ in plain[_ITEMS]):
        return {key: untagged(item) for key, item in plain[_ITEMS]}
    if plain.keys() == {"$tuple"}:
        return untagged(plain["$tuple"])
    return {key: untagged(item) for key, item in plain.items()}


def _plain_dict(value: dict[Any, Any], name: str, aside: Aside) -> Any:
    """Encode a dict as a JSON object if that loses nothing; checkpoints sort the keys."""
    items = [
        (key, to_plain(item, f"{name}/{key}" if name else str(key), aside))
        for key, item in value.items()
    ]
    keys = [key for key, _ in items]
    if all(type(key) is str and key not in _TAGS for key in keys) and keys == sorted(keys):
        return dict(items)
    return {_ITEMS: [[to_plain(key, name, aside), item] for key, item in items]}


def _described(tensor: Tensor, name: str) -> Any:
    """Return the tensor's name, with the metadata that its bytes do not hold."""
    encoded: dict[str, Any] = {}
    strides = kept_strides(tensor)
    if strides != usual_strides(tensor.shape):
        encoded["strides"] = list(strides)
    if tensor.device.type != "cpu":
        encoded["device"] = tensor.device.type
    if tensor.requires_grad and tensor.is_leaf:
        encoded["requires_grad"] = True
    return {"name": name, **encoded} if encoded else name


def _found(encoded: Any, tensors: dict[str, Tensor], device: torch.device | None) -> Tensor:
    if isinstance(encoded, str):
        return tensors[encoded]
    tensor = tensors[encoded["name"]]
    if device is not None and encoded.get("device") == device.type:
        tensor = tensor.to(device)
    if "strides" in encoded:
        tensor = laid_out(tensor, encoded["strides"])
    return tensor.requires_grad_(encoded.get("requires_grad", False))


def _plain_array(value: Any, name: str, aside: Aside) -> Any:
    if value.dtype.hasobject or type(value) not in (np.ndarray, np.memmap, value.dtype.type):
        aside.problems.append(f"'{name}' is a numpy {type(value).__name__} of {value.dtype}")
        return None
    if isinstance(value, np.generic):
        return {"$number": [value.dtype.str, b64encode(value.tobytes()).decode()]}
    order = "F" if value.flags.f_contiguous and not value.flags.c_contiguous else "C"
    data = bytearray(value.tobytes(order=order))
    held = torch.frombuffer(data, dtype=torch.uint8) if data else torch.empty(0, dtype=torch.uint8)
    dtype = np.lib.format.dtype_to_descr(value.dtype)
    return {_ARRAY: [dtype, list(value.shape), order, aside.put(held, name)]}


def _array(encoded: Any, tensors: dict[str, Tensor]) -> np.ndarray[Any, Any]:
    dtype, shape, order, name = encoded
    data = bytearray(tensors[name].numpy().tobytes())
    return np.frombuffer(data, _dtype(dtype)).reshape(shape, order=order)


def _dtype(encoded: Any) -> np.dtype[Any]:
    """Decode a NumPy dtype description whose tuples JSON has turned into lists."""
    fields = [tuple(field) for field in encoded] if isinstance(encoded, list) else encoded
    return np.lib.format.descr_to_dtype(fields)


def _simpler(value: Any) -> Any:
    """Return the closest builtin value for a type that cannot be restored; None if there is none."""
    if isinstance(value, (tuple, list)):
        return tuple(value) if isinstance(value, tuple) else list(value)
    if dataclasses.is_dataclass(value) and not isinstance(value, type):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    try:
        return msgspec.to_builtins(value)
    except (TypeError, ValueError, OverflowError):
        return None
