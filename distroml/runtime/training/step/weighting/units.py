"""Weights a micro-batch before the loss counts (such as target tokens) of the others are known.

Gradients are summed while they are computed, so each micro-batch is weighted as if every sample had an assumed count,
the **unit**. The sum is then divided by the ratio of the actual total to the assumed total, the **excess**. If every
sample does have the assumed count, the weights are exactly those by samples, and no division is needed.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.step.weighting.shares import Share
from distroml.spec import JobSpec

MAX_EXCESS = 8.0
"""The factor by which a batch's count may be above or below the assumed one before the assumption is updated.

This keeps gradients within the range of half precision.
"""


class Unit(NamedTuple):
    """The assumed loss count (such as target tokens) per sample, stored as a fraction to avoid rounding."""

    samples: float = 1.0
    counted: float = 1.0

    @classmethod
    def of(cls, share: Share) -> Unit:
        is_usual = share.counted in (0, share.samples)
        return cls() if is_usual else cls(float(share.samples), float(share.counted))

    def as_samples(self, counted: float) -> float:
        return counted * self.samples / self.counted

    def excess(self, counted: float, samples: float) -> float:
        """Return the ratio of a batch's actual count to its expected count, or 1 if it counted nothing."""
        return self.as_samples(counted) / samples if counted else 1.0

    def after(self, counted: float, samples: float) -> Unit:
        """Return the count per sample to assume after a batch with ``counted`` targets in ``samples`` samples.

        The batch's own ratio is adopted only if it is more than ``MAX_EXCESS`` times larger or smaller than the current
        one. A batch without targets changes nothing.
        """
        fits = 1 / MAX_EXCESS <= self.excess(counted, samples) <= MAX_EXCESS
        return self if fits else Unit(samples, counted)


def weighted(loss: Tensor, counted: float | Tensor, unit: Unit, batch_samples: int) -> Tensor:
    """Return a micro-batch's ``loss``, multiplied by its share of the batch's assumed total count.

    ``counted`` is the number of items that the loss averages over, and may be a device tensor.
    """
    if not isinstance(counted, Tensor):
        return loss * (unit.as_samples(counted) / batch_samples)
    # A GPU divides by a host scalar by multiplying with its reciprocal, which rounds twice.
    usual, batch = (torch.full_like(counted, divisor) for divisor in (unit.counted, batch_samples))
    return loss * (counted * unit.samples / usual / batch).to(loss.dtype)


def has_parts(spec: JobSpec, shards: LogicalShards) -> bool:
    """Return whether a global batch is split into logical shards or micro-batches, whose losses must be weighted."""
    return shards.count > 1 or spec.hyperparameters.accumulate > 1
