"""Converts batches to the format that ``model.fit`` passes to a training step."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from distroml.runtime.training.frameworks.tensorflow.refusals import refusal

Batch = tuple[Any, Any, Any]
"""Inputs, targets and sample weights: each a numpy array, a tuple or dict of them, or None."""


def as_batch(batch: Any) -> Batch:
    """Normalize ``x``, ``(x, y)`` or ``(x, y, sample_weight)`` to a triple.

    Raises:
        InvalidSpec: the batch has another format.
    """
    parts = batch if isinstance(batch, tuple) else (batch,)
    if not 1 <= len(parts) <= 3:
        raise refusal(
            f"A batch must be x, (x, y) or (x, y, sample_weight), but has {len(parts)} parts. Put several inputs or targets "
            "into a tuple or dict of their own."
        )
    inputs, targets, weights = (*map(_arrays, parts), None, None)[:3]
    return inputs, targets, weights


def with_class_weights(batch: Batch, class_weight: Mapping[int, float]) -> Batch:
    """Return the batch with sample weights derived from ``class_weight``, as in ``model.fit``.

    Targets are class indices or one-hot vectors. Classes that are not listed have weight 1.
    """
    inputs, targets, weights = batch
    if weights is not None:
        raise refusal(
            "class_weight cannot be used with sample weights. Multiply those by it instead."
        )
    if not isinstance(targets, np.ndarray):
        raise refusal(
            "class_weight needs one array of targets. Give sample weights for each output instead."
        )
    if not all(isinstance(key, int | np.integer) for key in class_weight):
        raise refusal(
            f"The keys of class_weight must be the numbers of classes, not {list(class_weight)}."
        )
    if targets.ndim > 1:
        targets = targets.argmax(-1) if targets.shape[-1] > 1 else targets[..., 0]
    classes, weights = np.round(targets), np.ones(targets.shape, keras.config.floatx())
    for number, weight in class_weight.items():
        weights[classes == number] = weight
    return inputs, batch[1], weights


def as_tensors(batch: Batch) -> Batch:
    return keras.tree.map_structure(
        lambda array: None if array is None else tf.constant(array), batch
    )


def repeated(batch: Batch, samples: int, times: int) -> Batch:
    """Return a batch that repeats the first ``samples`` rows ``times`` times."""
    return keras.tree.map_structure(
        lambda array: np.concatenate([array[:samples]] * times) if np.ndim(array) else array, batch
    )


def _arrays(value: Any) -> Any:
    if value is None:
        return None
    if isinstance(value, Mapping):
        return {name: _arrays(part) for name, part in value.items()}
    if isinstance(value, tuple):
        return tuple(map(_arrays, value))
    array = np.asarray(value)
    if array.dtype.kind in "US":
        return array.astype(object)
    if array.dtype.kind == "O" and not all(isinstance(item, str | bytes) for item in array.flat):
        raise refusal(
            "A batch has an array of objects that are no texts. Pad ragged or sparse data, in collate."
        )
    return array.astype(keras.config.floatx(), copy=False) if array.dtype.kind == "f" else array
