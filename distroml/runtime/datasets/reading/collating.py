"""Samples joined into a batch. Tensors are made only in a program that has imported torch; others get numpy's arrays."""

from __future__ import annotations

import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from itertools import chain
from typing import Any

import numpy as np

_NUMBERS = (bool, int, float, np.number, np.bool_)


def collate(samples: Sequence[Any]) -> Any:
    """Join dicts field by field and tuples part by part. Numbers, and arrays or lists of one shape, are stacked.

    Python's floats become float32. All else stays a list with an item for each sample: text, and values that differ in
    shape or are missing.
    """
    first, kinds = samples[0], set(map(type, samples))
    if all(issubclass(kind, Mapping) for kind in kinds):
        return {name: collate(values) for name, values in _fields(samples).items()}
    if kinds == {tuple}:
        return tuple(collate(parts) for parts in zip(*samples, strict=True))
    torch = sys.modules.get("torch")
    if torch and isinstance(first, torch.Tensor):
        is_even = all(getattr(one, "shape", None) == first.shape for one in samples)
        return torch.stack(list(samples)) if is_even else list(samples)
    if (stacked := _stacked(samples)) is None:
        return list(samples)
    return torch.from_numpy(stacked) if torch else stacked


def _fields(samples: Sequence[Mapping[Any, Any]]) -> dict[Any, list[Any]]:
    if len(set(map(len, samples))) == 1:  # most likely all have the same, which is twice as fast
        with suppress(KeyError):
            return {name: [one[name] for one in samples] for name in samples[0]}
    names = dict.fromkeys(chain.from_iterable(samples))
    return {name: [one.get(name) for one in samples] for name in names}


def _stacked(values: Sequence[Any]) -> np.ndarray[Any, Any] | None:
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
    if stacked.dtype == np.float64 and not isinstance(inner, np.ndarray | np.number):
        return stacked.astype(np.float32)
    return stacked
