"""Adapters whose own code makes the workers' weights differ."""

from __future__ import annotations

import os
from typing import Any

import torch

from tests.runtime.training.strategies.numeric_adapters import Small


class Unseeded(Small):
    """Adds noise that no replay repeats."""

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        done = super().train_step(state, batch, dist)
        made = torch.Generator().manual_seed(int.from_bytes(os.urandom(4)))
        state.model[0].weight.data += 1e-3 * torch.randn(16, 8, generator=made)
        return done


class NoisyWeights(Small):
    """Each shard computes with noise of its own on the weights, which is gone before the update."""

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        weight = state.model[0].weight.data
        clean = weight.clone()
        weight += 0.01 * torch.randn_like(weight)
        state.optimizer.zero_grad()
        dist.backward(self.loss(self.forward(state.module, batch), batch))
        weight.copy_(clean)
        state.optimizer.step()
