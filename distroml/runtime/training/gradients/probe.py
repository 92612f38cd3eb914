"""``GradientProbe``: whether each logical shard's gradients are finite, found before they are added to the others'.

A sum could not tell whose they were, and under sharding no rank has all of it. The answer travels in an exchange that the step
has anyway, so all ranks reach the same conclusion.
"""

from __future__ import annotations

import cmath
import math
from collections.abc import Iterable

import torch
from torch import Tensor, nn

from distroml.runtime.training.communication.staging import Readback, on_host


class GradientProbe:
    """For one exchange of gradients at a time. A place is the index of a shard among those of this rank."""

    def __init__(self) -> None:
        self.is_on = False
        self.all_are_finite = True
        """Of all ranks; the exchange sets it."""
        self._not_finite: set[int] = set()
        self._queued: list[tuple[int, Tensor]] = []
        """Places, each with a number on an accelerator that is finite if its gradients are."""

    def begin(self) -> None:
        self.all_are_finite, self._not_finite, self._queued = True, set(), []

    def add(self, place: int, gradients: Iterable[Tensor]) -> None:
        """Read them once. The host does not wait for an accelerator."""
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
        """Where there is no exchange. ``all_are_finite`` holds after the next wait of ``readback``."""
        self.begin()
        self.add(0, (one.grad for one in parameters if one.grad is not None))
        poison = self.poison()
        if isinstance(poison, Tensor):
            (poison,) = readback.request([poison])
        readback.then(lambda: setattr(self, "all_are_finite", not poison))

    def poison(self) -> Tensor | float:
        """NaN if one of this rank's gradients is not finite, else 0; a tensor where only the accelerator knows."""
        if self._not_finite or not self._queued:
            return math.nan if self._not_finite else 0.0
        return torch.stack([largest.float() for _, largest in self._queued]).mul(0).sum()

    def not_finite(self) -> set[int]:
        """The places with such gradients. It may wait for the accelerator."""
        if self.all_are_finite:
            return set()
        read = zip(self._queued, on_host([largest for _, largest in self._queued]), strict=True)
        return self._not_finite | {place for (place, _), one in read if not one.isfinite()}


def _total(values: Tensor) -> Tensor:
    """On the host a sum is the fastest way to read a tensor."""
    return values.sum(dtype=torch.float32) if values.dtype == torch.float16 else values.sum()
