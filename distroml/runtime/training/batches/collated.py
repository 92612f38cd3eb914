"""Single samples, as map-style datasets give them, joined into batches."""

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
    """One batch of ``samples``.

    Raises:
        DistroMLError: ``collate`` failed, and they differ in shape or type; the message names the place.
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
    """Why ``samples`` have no common form: the first part of them that differs in shape, keys or type, or is None."""
    first = samples[0]
    for other in samples:
        if other is None:
            return f"{name} is None"
        if type(other) is not type(first):
            return f"{name} is a {type(first).__name__} and a {type(other).__name__}"
    if isinstance(first, (Tensor, np.ndarray)):
        shapes = sorted({tuple(one.shape) for one in samples})
        return f"{name} has the shapes {_some(shapes)}" if len(shapes) > 1 else None
    if isinstance(first, Mapping):
        for key in first:
            if not all(key in one for one in samples):
                return f"{name} has {key!r} only sometimes"
            found = difference([one[key] for one in samples], f"{key!r}")
            if found is not None:
                return found
    elif isinstance(first, (list, tuple)):
        lengths = sorted({len(one) for one in samples})
        if len(lengths) > 1:
            return f"{name} has the lengths {_some(lengths)}"
        for place in range(lengths[0]):
            part = name if type(first) is list else f"part {place} of {name}"
            found = difference([one[place] for one in samples], part)
            if found is not None:
                return found
    return None


def _some(values: Sequence[object]) -> str:
    shown = [str(list(one) if isinstance(one, tuple) else one) for one in values[:3]]
    return ", ".join(shown) + (", …" if len(values) > 3 else "")


def _gives_several(kind: type) -> bool:
    """Whether torch's ``__getitems__`` exists and matches ``__getitem__``, which a subclass may
    have overridden."""
    owners = [
        next((place for place, base in enumerate(kind.__mro__) if name in vars(base)), None)
        for name in ("__getitems__", "__getitem__")
    ]
    several, single = owners
    return several is not None and (single is None or several <= single)
