"""The weight of a part before the counts of the others are known.

Gradients are added up while they are computed, so a part is weighted before the total is there: as if each sample of the batch had
the usual count, the **unit**. The sum is then divided by how far that was off, the **excess**. Where each sample does have that
count, the weights are exactly those by samples, and nothing is divided.
"""

from __future__ import annotations

from typing import NamedTuple

import torch
from torch import Tensor

from distroml.runtime.training.communication.logical_shards import LogicalShards
from distroml.runtime.training.step.weighting.shares import Share
from distroml.spec import JobSpec

MAX_EXCESS = 8.0
"""Beyond this factor the unit is changed, so that gradients keep a size that half precision can hold."""


class Unit(NamedTuple):
    """The usual count per sample, stored as numerator and denominator to avoid rounding."""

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
        """Return the unit for the following steps, which changes only if this batch exceeds ``MAX_EXCESS``."""
        fits = 1 / MAX_EXCESS <= self.excess(counted, samples) <= MAX_EXCESS
        return self if fits else Unit(samples, counted)


def weighted(loss: Tensor, counted: float | Tensor, unit: Unit, batch_samples: int) -> Tensor:
    """Return ``loss`` multiplied by its part's weight. ``counted`` may be a device tensor."""
    if not isinstance(counted, Tensor):
        return loss * (unit.as_samples(counted) / batch_samples)
    # A GPU divides by a host scalar by multiplying with its reciprocal, which rounds twice.
    usual, batch = (torch.full_like(counted, divisor) for divisor in (unit.counted, batch_samples))
    return loss * (counted * unit.samples / usual / batch).to(loss.dtype)


def has_parts(spec: JobSpec, shards: LogicalShards) -> bool:
    """Return whether batches are split. If not, nothing is weighted, and rounding matches a plain loop."""
    return shards.count > 1 or spec.hyperparameters.accumulate > 1
