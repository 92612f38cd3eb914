"""The recent versions of the weights that a worker has pulled. They are saved with the state common to all ranks."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from itertools import islice

import torch
from torch import Tensor

from distroml.runtime.checkpoint.format.manifest import STRATEGY_PREFIX

PULLED_PREFIX = f"{STRATEGY_PREFIX}pulled."
_WEIGHTS, _STATISTICS = f"{PULLED_PREFIX}weights.", f"{PULLED_PREFIX}statistics"


class Pulled:
    """The recent versions of the weights that upcoming steps will read. Its tensors are never modified in place."""

    def __init__(self, max_staleness: int) -> None:
        self.newest: dict[str, Tensor] = {}
        """The latest weights, which are pulled again in each generation."""
        self.statistics: Tensor | None = None
        """Each worker's packed running statistics, or None if all use the model's."""
        self._replaced: deque[dict[str, Tensor]] = deque(
            ({} for _ in range(max_staleness)), maxlen=max_staleness
        )
        """The weights that each update overwrote, latest first."""

    def advance(self, changed: Iterable[str], weights: Mapping[str, Tensor]) -> None:
        """Record an update that replaced the ``changed`` parameters with ``weights``."""
        self._replaced.appendleft({name: self.newest[name] for name in changed})
        self.newest |= weights

    def before(self, updates: int) -> dict[str, Tensor]:
        """Return the weights as they were ``updates`` updates ago, or the oldest ones available."""
        weights = dict(self.newest)
        for replaced in islice(self._replaced, updates):
            weights |= replaced
        return weights

    def dump(self) -> dict[str, Tensor]:
        tensors = {
            f"{_WEIGHTS}{age}.{name}": tensor
            for age, replaced in enumerate(self._replaced, start=1)
            for name, tensor in replaced.items()
        }
        return tensors if self.statistics is None else tensors | {_STATISTICS: self.statistics}

    def load(self, tensors: Mapping[str, Tensor], device: torch.device) -> None:
        """Restore the result of ``dump``, which may come from a job with a different ``max_staleness``."""
        self.statistics = tensors.get(_STATISTICS)
        for at in range(len(self._replaced)):
            prefix = f"{_WEIGHTS}{at + 1}."
            self._replaced[at] = {
                name.removeprefix(prefix): tensor.to(device)
                for name, tensor in tensors.items()
                if name.startswith(prefix)
            }
