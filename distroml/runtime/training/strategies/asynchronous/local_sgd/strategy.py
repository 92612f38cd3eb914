"""``local_sgd``: each worker trains independently for some steps, and then the models are averaged."""

from __future__ import annotations

from torch import Tensor

from distroml.runtime.training.strategies.asynchronous.local_sgd.workers import LocalWorkers


class LocalSgd(LocalWorkers):
    """The strategy that replaces the shared model with the mean of the workers' models after each round."""

    def outer_step(self, name: str, delta: Tensor) -> Tensor:
        return delta
