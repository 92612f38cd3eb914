"""Checks each logical shard's gradients for NaN and infinity before they are summed.

The sum would not show which shard was affected, and under sharding no rank has the whole sum. The result is sent with
one of the step's regular exchanges, so all ranks reach the same conclusion.
"""

from __future__ import annotations

import cmath
import math
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.staging import Readback, on_host


class GradientProbe:
    """Detects which of this rank's logical shards have non-finite gradients, for one exchange at a time.

    A ``place`` is the index of a shard among those of this rank.
    """

    def __init__(self) -> None:
        self.is_on = False
        self.all_are_finite = True
        """Whether the gradients of all ranks are finite. The exchange sets this."""
        self._not_finite: set[int] = set()
        self._queued: list[tuple[int, Tensor]] = []
        """Pairs of a local shard index and a GPU scalar that is finite if the shard's gradients are."""

    def begin(self) -> None:
        self.all_are_finite, self._not_finite, self._queued = True, set(), []

    def add(self, place: int, gradients: Iterable[Tensor]) -> None:
        """Check gradients of local shard number ``place`` if the probe is on, without waiting for an accelerator."""
        if not self.is_on:
            return
        queued = []
        for gradient in gradients:
            values = gradient.coalesce().values() if gradient.is_sparse else gradient
            if not values.is_cpu:
                queued += [values] * bool(values.numel())
            elif not cmath.isfinite(_total(values).item()):
                self._not_finite.add(place)
        if queued:
            self._queued.append((place, nn.utils.get_total_norm(queued, math.inf)))

    def look_alone(self, parameters: Iterable[nn.Parameter], readback: Readback) -> None:
        """Check the gradients of a step that has no exchange. ``all_are_finite`` is valid after ``readback.wait``."""
        self.begin()
        self.add(0, (parameter.grad for parameter in parameters if parameter.grad is not None))
        poison = self.poison()
        if isinstance(poison, Tensor):
            (poison,) = readback.request([poison])
        readback.then(lambda: setattr(self, "all_are_finite", not poison))

    def poison(self) -> Tensor | float:
        """Return NaN if any of this rank's gradients is not finite, else 0; as a tensor if only the accelerator knows."""
        if self._not_finite or not self._queued:
            return math.nan if self._not_finite else 0.0
        return torch.stack([largest.float() for _, largest in self._queued]).mul(0).sum()

    def not_finite(self) -> set[int]:
        """Return the local indices of the shards with non-finite gradients. This may wait for the accelerator."""
        if self.all_are_finite:
            return set()
        read = zip(self._queued, on_host([largest for _, largest in self._queued]), strict=True)
        return self._not_finite | {place for (place, _), norm in read if not norm.isfinite()}


def _total(values: Tensor) -> Tensor:
    """Return the sum of a tensor, which is the fastest way to scan it on the CPU."""
    return values.sum(dtype=torch.float32) if values.dtype == torch.float16 else values.sum()
