"""``ArrayAdapter``: the data methods that ``JaxAdapter`` and ``KerasAdapter`` share."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np

from distroml.spec import JobSpec


class ArrayAdapter:
    """Base of the adapters whose batches are NumPy arrays."""

    framework: ClassVar[str]
    """The value of ``framework`` that a job needs in order to use this adapter."""
    spec: JobSpec
    """The job's specification, set before any method is called."""
    evaluation_batch = 64
    """The number of samples per evaluation batch."""

    def build_dataset(self, spec: JobSpec) -> Any:
        """Return the training dataset, or None (default) to use the registered dataset that the job names.

        The dataset may be a tuple or dict of arrays with one row per sample, any object with ``__len__`` and
        ``__getitem__``, an iterable without a length, or a ``distroml.dataset(...)``. The runtime orders the samples
        and shards them across the workers.
        """
        return None

    def build_holdout(self, spec: JobSpec) -> Any:
        """Return the evaluation dataset, or None (default) to use ``dataset_options.evaluate_on``.

        The same types as for ``build_dataset`` are accepted, except an iterable without a length.
        """
        return None

    def collate(self, samples: list[Any]) -> Any:
        """Combine samples into a batch. The default stacks dicts by key and tuples by position."""
        return _stacked(samples)


def _stacked(samples: list[Any]) -> Any:
    first = samples[0]
    if isinstance(first, Mapping):
        if any(sample.keys() != first.keys() for sample in samples):
            raise ValueError("the samples have different fields")
        return {name: _stacked([sample[name] for sample in samples]) for name in first}
    if isinstance(first, tuple) or (isinstance(first, list) and _has_arrays(first)):
        return like(first, [_stacked(list(parts)) for parts in zip(*samples, strict=True)])
    if all(sample is None for sample in samples):
        return None
    return np.stack([np.asarray(sample) for sample in samples])


def _has_arrays(items: list[Any]) -> bool:
    """Return whether a list contains arrays, like ``[image, label]``, rather than only scalars."""
    return any(getattr(item, "ndim", 0) for item in items)


def like(original: tuple[Any, ...] | list[Any], parts: list[Any]) -> tuple[Any, ...]:
    """Return ``parts`` as a tuple, using the type of ``original`` if that is a named tuple."""
    return type(original)(*parts) if hasattr(original, "_fields") else tuple(parts)  # type: ignore[return-value]
