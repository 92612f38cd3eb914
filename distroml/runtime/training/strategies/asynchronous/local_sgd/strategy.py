"""``strategy``: each worker trains by itself for some steps, and then the models are averaged."""

from __future__ import annotations

from torch import Tensor

from distroml.runtime.training.strategies.asynchronous.local_sgd.workers import LocalWorkers


class LocalSgd(LocalWorkers):
    """The shared model becomes the mean of the workers' models."""

    def outer_step(self, name: str, delta: Tensor) -> Tensor:
        return delta
