"""Collates samples into a batch of tensors if the program has imported torch, and otherwise of numpy arrays."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any, TypeAlias

import numpy as np
from numpy.typing import NDArray

from distroml.runtime.datasets.reading.member import Member
from distroml.runtime.datasets.schema import value_types
from distroml.runtime.datasets.schema.fields import type_of
from distroml.runtime.datasets.schema.value_types import ValueType

_NUMBERS = (bool, int, float, np.number, np.bool_)
_INT64_END = 2**63

Dtypes: TypeAlias = "np.dtype[Any] | dict[str, Dtypes] | None"
"""The dtype to stack a value as, or a dict of them for its members. None is unknown; ``object`` keeps a list."""


def collate(samples: Sequence[Any], dtypes: Dtypes = None) -> Any:
    """Combine samples into a batch, stacking numbers and equally shaped arrays or lists.

    Dicts are collated by field and tuples by position. Python floats become float32, and integers become int64 or, if
    necessary, uint64. Everything else becomes a list with one item per sample: strings, and values that differ in
    shape, are missing, or fit no dtype.
    """
    first, types = samples[0], set(map(type, samples))
    if isinstance(dtypes, np.dtype) and dtypes.hasobject:
        return list(samples)
    if all(issubclass(kind, Mapping) for kind in types):
        known = dtypes if isinstance(dtypes, dict) else {}
        return {name: collate(column, known.get(name)) for name, column in _fields(samples).items()}
    if types == {tuple}:
        return tuple(collate(parts) for parts in zip(*samples, strict=True))
    torch = sys.modules.get("torch")
    if torch and isinstance(first, torch.Tensor):
        is_even = all(getattr(sample, "shape", None) == first.shape for sample in samples)
        return torch.stack(list(samples)) if is_even else list(samples)
    if (stacked := _stacked(samples, None if isinstance(dtypes, dict) else dtypes)) is None:
        return list(samples)
    if stacked.dtype == np.uint64:  # numpy has two uint64 types; torch accepts only one
        stacked = stacked.view(np.uint64)
    return torch.from_numpy(stacked) if torch else stacked


def dtypes_of(members: Sequence[Member]) -> dict[str, Dtypes]:
    """Return the dtype that each field of a dataset or mix is collated as."""
    fields = [field for member in members for field in member.index.summary.fields]
    types: dict[str, ValueType] = {}
    for field in fields:
        types[field.name] = value_types.joined(
            types.get(field.name, value_types.NULL), type_of(field)
        )
    dtypes = {name: _dtypes(type, type.is_large) for name, type in types.items()}
    mixed = (
        field
        for field in fields
        if field.type == "mixed" and type_of(field).name == value_types.ANY
    )
    return dtypes | {field.name: np.dtype(object) for field in mixed}


def _dtypes(type: ValueType, is_large: bool) -> Dtypes:
    if type.name == value_types.STRUCT:
        return {name: _dtypes(part, is_large) for name, part in type.parts}
    item = type.item
    if item.name.startswith("decimal") and not value_types.is_whole_decimal(item.name):
        return np.dtype(np.float32)
    if item.name not in value_types.NUMBERS:
        return None
    if type.name == value_types.ARRAY or item.name == "bool" or item.is_cast:
        return np.dtype(item.name)
    if item.name.startswith("float"):
        return np.dtype(np.float32)
    # Few of torch's functions take uint64, so it is only for fields that need it.
    is_unsigned = item.is_large or (is_large and item.name == "uint64")
    return np.dtype(np.uint64 if is_unsigned else np.int64)


def _fields(samples: Sequence[Mapping[Any, Any]]) -> dict[Any, list[Any]]:
    if len(set(map(len, samples))) == 1:  # fast path, assuming all samples have the same keys
        with suppress(KeyError):
            return {name: [sample[name] for sample in samples] for name in samples[0]}
    names = dict.fromkeys(chain.from_iterable(samples))
    return {name: [sample.get(name) for sample in samples] for name in names}


def _stacked(values: Sequence[Any], dtype: np.dtype[Any] | None) -> NDArray[Any] | None:
    inner = values[0]
    while isinstance(inner, list) and inner:
        inner = inner[0]
    if not isinstance(inner, (*_NUMBERS, np.ndarray)):
        return None
    try:
        stacked = np.array(values)
    except ValueError:  # they differ in shape
        return None
    if stacked.dtype.kind not in "biufc":
        return None
    if dtype is not None and _holds(dtype, stacked):
        return stacked.astype(dtype, copy=False)
    if stacked.dtype != np.float64 or isinstance(inner, np.ndarray | np.number):
        return stacked
    # numpy also converts integers to floats if only some of them fit in int64.
    if stacked.max(initial=0) >= _INT64_END:
        exact = np.array(values, object)
        if all(isinstance(value, int) for value in exact.flat):
            return exact.astype(np.uint64) if stacked.min() >= 0 else None
    return stacked.astype(np.float32)


def _holds(dtype: np.dtype[Any], numbers: NDArray[Any]) -> bool:
    if dtype.kind == "f" or np.can_cast(numbers.dtype, dtype):
        return True
    if dtype.kind not in "iu" or numbers.dtype.kind != "i":
        return False
    limits = np.iinfo(dtype)
    return limits.min <= int(numbers.min(initial=0)) and int(numbers.max(initial=0)) <= limits.max
