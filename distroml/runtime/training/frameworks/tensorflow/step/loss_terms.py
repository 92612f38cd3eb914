"""Scales micro-batch losses so that they add up to the loss of ``model.fit`` on the whole batch.

The runtime averages the parts by their samples, or by one count. Each ``keras.Loss`` has a divisor of its own, so it is multiplied
by a scale that makes its average come out right. All else in the loss, such as ``add_loss``, is taken for a mean over the samples.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum, auto
from typing import Any

import tensorflow as tf

from distroml.runtime.training.frameworks.tensorflow import keras_compat


class Divisor(Enum):
    """What one term of the loss is divided by."""

    SAMPLES = auto()
    """The number of samples, or a fixed multiple of it."""
    COUNT = auto()
    """A data-dependent count: the number of unmasked elements, or the sum of the sample weights."""
    NONE = auto()


class Terms:
    """Records the terms of the loss while a step is traced, and multiplies each by its element of ``scales``."""

    def __init__(self, scales: tf.Tensor) -> None:
        self._scales = scales
        self.divisors: list[Divisor] = []
        self.counts: list[tf.Tensor] = []
        """The count of each term, or 0 if its divisor is not ``COUNT``."""

    def reduce(
        self,
        reduce: Callable[..., tf.Tensor],
        values: tf.Tensor,
        *,
        sample_weight: Any,
        mask: Any,
        reduction: str | None,
        dtype: str,
    ) -> tf.Tensor:
        loss = reduce(values, sample_weight, mask, reduction, dtype)
        if reduction in (None, "none"):
            return loss
        divisor, counted = Divisor.SAMPLES, None
        if tf.convert_to_tensor(values).shape.rank == 0:
            pass  # the loss's own function has reduced them
        elif reduction == "sum":
            divisor = Divisor.NONE
        elif reduction == "mean_with_sample_weight":
            counted = keras_compat.apply_mask(sample_weight, mask, "float32", reduction)
        else:
            counted = mask
        self.divisors.append(divisor if counted is None else Divisor.COUNT)
        self.counts.append(tf.reduce_sum(tf.cast(0 if counted is None else counted, tf.float64)))
        return loss * tf.cast(self._scales[len(self.divisors) - 1], loss.dtype)


def scales_of(
    divisors: Sequence[Divisor], share: float, shares_of_counts: Sequence[float] | None = None
) -> list[float]:
    """Return the scale of each loss term for a micro-batch that has the fraction ``share`` of the samples.

    Args:
        shares_of_counts: the micro-batch's fraction of each term's count, or None if the runtime already weights by it.
    """
    if not share:  # a stand-in, which has no weight
        return [1.0] * len(divisors)
    scales = []
    for place, divisor in enumerate(divisors):
        if divisor is Divisor.NONE:
            scales.append(1 / share)
        elif divisor is Divisor.COUNT and shares_of_counts is not None:
            scales.append(shares_of_counts[place] / share)
        else:
            scales.append(1.0)
    return scales
