"""Adapters for real workers, with all kinds of state at once."""

from __future__ import annotations

import os
import signal
from unittest.mock import patch

import torch
from torch import nn

import distroml
from distroml.runtime.training.communication.backends import shared_memory
from tests.runtime.training.state.changes.observed import kinds


class Agreed(distroml.FrameworkAdapter):
    makers = kinds.AGREED

    def build_model(self, spec):
        self.scales = [make() for make in self.makers]
        return nn.Sequential(nn.Linear(4, 8), nn.Tanh(), nn.Linear(8, 3))

    def build_dataset(self, spec):
        return torch.utils.data.TensorDataset(torch.randn(256, 4), torch.arange(256) % 3)

    def set_up(self, dist):
        self.generation = dist.group.generation
        self.patience = [kinds.Counter()]

    def evaluate(self, state, dist):
        state.optimizer.param_groups[0]["lr"] = 0.01 / self.patience[0](None, 0)
        return {}

    def train_step(self, state, batch, dist):
        scale = sum(one(batch[0], dist.step) for one in self.scales) / len(self.scales)
        state.optimizer.zero_grad()
        dist.backward(self.loss(state.module(batch[0] * scale), batch))
        if (self.generation, dist.rank, dist.step) == (2, 1, self.spec.model_options.get("dies")):
            os.kill(os.getpid(), signal.SIGKILL)
        state.optimizer.step()
        return state, {}


class ByRank(Agreed):
    makers = (kinds.Counter, *kinds.BY_RANK)


class ByRankApart(ByRank):
    """Its ranks share no memory, so a kill can aim at each of their exchanges."""

    def init_distributed(self, plan):
        patch.object(shared_memory, "_make", return_value=None).start()
