"""``ArrayAdapter``: what ``JaxAdapter`` and ``KerasAdapter`` have in common, which is their data."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, ClassVar

import numpy as np

from distroml.spec import JobSpec


class ArrayAdapter:
    """Base of the adapters whose batches are NumPy arrays."""

    framework: ClassVar[str]
    """What the job's ``framework`` must be."""
    spec: JobSpec
    """The job's specification, set before any method is called."""
    evaluation_batch = 64
    """Samples that an evaluation computes at a time."""

    def build_dataset(self, spec: JobSpec) -> Any:
        """The training samples; None (default): the registered dataset that the job names.

        A tuple or dict of arrays with a row for each sample, anything with ``__len__`` and ``__getitem__``, an iterable without a
        length, or a ``distroml.dataset(...)``. The runtime orders the samples and shards them over the workers.
        """
        return None

    def build_holdout(self, spec: JobSpec) -> Any:
        """Samples for evaluations, in any of these forms but an iterable; None (default): ``dataset_options.evaluate_on``."""
        return None

    def collate(self, samples: list[Any]) -> Any:
        """One batch of single samples. By default dicts are stacked field by field, and tuples part by part."""
        return _stacked(samples)


def _stacked(samples: list[Any]) -> Any:
    first = samples[0]
    if isinstance(first, Mapping):
        if any(one.keys() != first.keys() for one in samples):
            raise ValueError("the samples have different fields")
        return {name: _stacked([one[name] for one in samples]) for name in first}
    if isinstance(first, tuple) or (isinstance(first, list) and _has_arrays(first)):
        return like(first, [_stacked(list(parts)) for parts in zip(*samples, strict=True)])
    if all(one is None for one in samples):
        return None
    return np.stack([np.asarray(one) for one in samples])


def _has_arrays(items: list[Any]) -> bool:
    """Such a list is ``[image, label]``, and no row of numbers."""
    return any(getattr(one, "ndim", 0) for one in items)


def like(original: tuple[Any, ...] | list[Any], parts: list[Any]) -> tuple[Any, ...]:
    """``parts`` as a tuple, with the names of ``original`` if it has some."""
    return type(original)(*parts) if hasattr(original, "_fields") else tuple(parts)  # type: ignore[return-value]
