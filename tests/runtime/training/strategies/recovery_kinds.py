"""Adapters with state that a recovery could miss."""

from __future__ import annotations

from typing import Any

import torch
from torch import nn

from tests.runtime.worker.trained_kinds import Kind


class Target(Kind):
    """Has a second network, which is as it was built, and so in no checkpoint, until step 6."""

    def build_model(self, spec: Any) -> nn.Module:
        self.target = nn.Linear(6, 6).requires_grad_(False)
        return super().build_model(spec)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        returned = super().step(state, (self.target(batch[0]), batch[1]), dist)
        if dist.step == 6:
            self.target.weight.mul_(0.5)
        return returned


class OwnTensor(Kind):
    """Saves a tensor that ``set_up`` makes, under a name like those of strategies."""

    def set_up(self, dist: Any) -> None:
        if not hasattr(self, "mix"):
            self.mix = torch.zeros(2)

    def step(self, state: Any, batch: Any, dist: Any) -> Any:
        returned = super().step(state, batch, dist)
        self.mix += 1
        return returned

    def serialize_state(self, state: Any) -> Any:
        blob = super().serialize_state(state)
        blob.tensors["strategy.mix"] = self.mix
        return blob

    def restore_state(self, state: Any, blob: Any) -> Any:
        self.mix = blob.tensors.pop("strategy.mix").clone()
        return super().restore_state(state, blob)
