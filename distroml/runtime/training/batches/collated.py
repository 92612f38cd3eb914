"""Collates the samples of map-style datasets into batches, and explains why that failed."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np
from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.batches.sample_order import Indices

Collate = Callable[[list[Any]], Any]


class CollatedDataset:
    """A dataset of single samples, collated into batches."""

    def __init__(self, samples: Sequence[Any], collate: Collate) -> None:
        self.samples, self._collate = samples, collate
        self._at_once = _gives_several(type(samples))
        self.digest = getattr(samples, "digest", None)

    def __len__(self) -> int:
        return len(self.samples)

    def batch(self, indices: Indices) -> Any:
        if self._at_once:
            samples = list(self.samples.__getitems__(indices.tolist()))  # type: ignore[attr-defined]
        else:
            samples = [self.samples[int(index)] for index in indices]
        return join(samples, self._collate)


def join(samples: list[Any], collate: Collate) -> Any:
    """Collate ``samples`` into one batch.

    Raises:
        DistroMLError: ``collate`` failed and the samples differ in shape or type. The message says where.
    """
    try:
        return collate(samples)
    except Exception as error:
        why = difference(samples)
        if why is None:
            raise
        raise DistroMLError(
            f"Samples could not be joined into a batch: {why}. Give them the same shape and type in the dataset, or join them yourself in "
            f"collate(self, samples) of the adapter, for example by padding. ({type(error).__name__}: {error})"
        ) from error


def difference(samples: Sequence[Any], name: str = "a sample") -> str | None:
    """Describe the first part of ``samples`` that differs in shape, keys or type, or is None, if there is one."""
    first = samples[0]
    for other in samples:
        if other is None:
            return f"{name} is None"
        if type(other) is not type(first):
            return f"{name} is a {type(first).__name__} and a {type(other).__name__}"
    if isinstance(first, (Tensor, np.ndarray)):
        shapes = sorted({tuple(sample.shape) for sample in samples})
        return f"{name} has the shapes {_some(shapes)}" if len(shapes) > 1 else None
    if isinstance(first, Mapping):
        for key in first:
            if not all(key in sample for sample in samples):
                return f"{name} has {key!r} only sometimes"
            mismatch = difference([sample[key] for sample in samples], f"{key!r}")
            if mismatch is not None:
                return mismatch
    elif isinstance(first, (list, tuple)):
        lengths = sorted({len(sample) for sample in samples})
        if len(lengths) > 1:
            return f"{name} has the lengths {_some(lengths)}"
        for place in range(lengths[0]):
            part = name if type(first) is list else f"part {place} of {name}"
            mismatch = difference([sample[place] for sample in samples], part)
            if mismatch is not None:
                return mismatch
    return None


def _some(values: Sequence[object]) -> str:
    shown = [str(list(value) if isinstance(value, tuple) else value) for value in values[:3]]
    return ", ".join(shown) + (", …" if len(values) > 3 else "")


def _gives_several(kind: type) -> bool:
    """Return whether a class has a ``__getitems__`` that does not bypass an overridden ``__getitem__``."""
    owners = [
        next((place for place, base in enumerate(kind.__mro__) if name in vars(base)), None)
        for name in ("__getitems__", "__getitem__")
    ]
    several, single = owners
    return several is not None and (single is None or several <= single)
