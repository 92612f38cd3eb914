"""The user's arrays and registered datasets as datasets of the runtime, and their batches as NumPy arrays."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import numpy as np
from numpy.typing import NDArray
from torch import Tensor

from distroml.errors import InvalidDataset
from distroml.runtime.datasets.reading.dataset import Dataset as RegisteredDataset
from distroml.runtime.training.adapter.job_data import transformed
from distroml.runtime.training.batches.collated import Collate
from distroml.runtime.training.batches.pairs import Pairing
from distroml.runtime.training.batches.registered import Registered
from distroml.runtime.training.batches.sample_order import Indices
from distroml.runtime.training.frameworks.arrays.adapter import like
from distroml.runtime.training.frameworks.arrays.memory import as_array
from distroml.spec import JobSpec

MAX_SHOWN = 5


class Columns:
    """A dataset backed by tuples or dicts of arrays with one row per sample. Memory maps are not copied.

    Raises:
        InvalidDataset: the arrays differ in length, or a leaf is not an array.
    """

    def __init__(self, columns: Any, name: str) -> None:
        self._lengths: dict[str, int] = {}
        self._columns = _mapped(self._column, columns, name)
        if len(set(self._lengths.values())) != 1:
            first_with = {length: at for at, length in reversed(self._lengths.items())}
            rows = ", ".join(
                f"{first_with[length]} has {length}" for length in sorted(first_with)[:MAX_SHOWN]
            )
            raise InvalidDataset(
                f"All arrays of a dataset need one row for each sample: {rows or f'{name} has no array'}."
            )
        self.digest = f"arrays/{len(self)}"

    def __len__(self) -> int:
        return next(iter(self._lengths.values()))

    def batch(self, indices: Indices) -> Any:
        return _mapped(lambda column, _: column[indices], self._columns, "")

    def _column(self, value: Any, name: str) -> NDArray[Any]:
        column = _as_numpy(value, name)
        if column.ndim == 0:
            raise InvalidDataset(
                f"{name} is a single {type(value).__name__}. A tuple or dict holds arrays with a row for each sample; "
                "return single samples in a list."
            )
        self._lengths[name] = len(column)
        return column


def has_columns(data: Any) -> bool:
    return isinstance(data, tuple | Mapping | np.ndarray) or hasattr(data, "__dlpack__")


class _ChannelsLast(Pairing):
    """A pairing that produces images as [height, width, 3], the layout that Flax and Keras expect."""

    def _picture(self, image: NDArray[np.uint8]) -> NDArray[np.float32]:
        return super()._picture(image).transpose(1, 2, 0)


def shaped(
    dataset: RegisteredDataset, spec: JobSpec, collate: Collate | None, *, needs_pairs: bool
) -> Registered:
    """Wrap a registered dataset so that it yields batches for a JAX or Keras adapter.

    Samples keep their fields, unless the job names inputs or targets, or the engine ``needs_pairs`` and the user has no
    custom ``collate``.
    """
    dataset = transformed(dataset, spec)
    pairing = _ChannelsLast.of(spec.dataset_options).settled_by(dataset)
    has_pairs = pairing.is_asked_for or (needs_pairs and collate is None)
    return Registered(dataset, pair=pairing if has_pairs else None, collate=collate)


def as_numpy(batch: Any) -> Any:
    """Convert a batch to NumPy arrays nested in tuples and dicts.

    Raises:
        InvalidDataset: a field differs in shape among the samples.
    """
    return _mapped(_as_numpy, batch, "batch")


def are_same(batch: Any, other: Any) -> bool:
    """Return whether two results of ``as_numpy`` contain the same numbers and strings."""

    def content(array: NDArray[Any], _: str) -> object:
        if array.dtype.kind in "OT":
            return [item for item in array.flat if isinstance(item, str | bytes)]
        return array.shape, array.tobytes()

    return bool(_mapped(content, batch, "") == _mapped(content, other, ""))


def _mapped(function: Callable[[Any, str], Any], value: Any, name: str) -> Any:
    """Apply ``function(leaf, name)`` to each leaf of a nested structure.

    A list counts as a leaf if it is a dict value or does not consist of arrays.
    """
    if isinstance(value, Mapping):
        return {
            key: function(child, f"{name}[{key!r}]")
            if isinstance(child, list)
            else _mapped(function, child, f"{name}[{key!r}]")
            for key, child in value.items()
        }
    if isinstance(value, tuple) or (isinstance(value, list) and all(map(has_columns, value))):
        return like(
            value, [_mapped(function, child, f"{name}[{at}]") for at, child in enumerate(value)]
        )
    return None if value is None else function(value, name)


def _as_numpy(value: Any, name: str) -> NDArray[Any]:
    if isinstance(value, Tensor):
        return as_array(value)
    try:
        return np.asarray(value)
    except ValueError:
        raise InvalidDataset(
            f"{name} differs in shape among the samples. Pad it, in collate(self, samples) of the adapter or in "
            "dataset_options.transform."
        ) from None
