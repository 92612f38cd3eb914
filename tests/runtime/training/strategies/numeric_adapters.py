"""Adapters whose numbers go astray: by a node that rounds in its own way, or by NaN."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor, nn

from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.state.train_state import StateBlob, TrainState

UNLIKE_NODE = "x"
NAN_STEP = 7


class Small(FrameworkAdapter):
    """On ``UNLIKE_NODE`` square roots are a few bits larger, and so Adam's steps smaller."""

    def init_distributed(self, plan: WorkerPlan) -> None:
        if plan.join and plan.join.nodes[plan.join.rank] == UNLIKE_NODE:
            Tensor.sqrt = lambda tensor: torch.sqrt(tensor) * (1 + 2**-18)

    def build_model(self, spec: Any) -> nn.Module:
        model = nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))
        model.register_buffer("mask", torch.tensor([0.0, -math.inf]))
        return model

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"0": "colwise", "2": "rowwise"}

    def build_dataset(self, spec: Any) -> Any:
        inputs = torch.randn(128, 8)
        return torch.utils.data.TensorDataset(inputs, inputs[:, :4].argmax(1))

    def build_optimizer(self, spec: Any, model: nn.Module) -> Any:
        return torch.optim.Adam(model.parameters(), lr=0.01)


class Rebuilding(Small):
    """Saves copies, and restores into a new model."""

    def serialize_state(self, state: TrainState) -> StateBlob:
        blob = super().serialize_state(state)
        return StateBlob({name: one.clone() for name, one in blob.tensors.items()}, blob.values)

    def deserialize_state(self, blob: StateBlob) -> TrainState:
        return super().deserialize_state(blob)


class Adaptive(Small):
    """Derives its learning rate from the weights, and bounds these before the forward pass."""

    def train_step(self, state: TrainState, batch: Any, dist: Any) -> Any:
        with torch.no_grad():
            state.model[0].weight.clamp_(-0.3, 0.3)
        done = super().train_step(state, batch, dist)
        state.optimizer.param_groups[0]["lr"] = 0.01 / state.model[0].weight.double().norm().item()
        return done


class OwnRate(Small):
    def train_step(self, state: TrainState, batch: Any, dist: Any) -> Any:
        state.optimizer.param_groups[0]["lr"] = 0.01 * (1 + dist.rank)
        return super().train_step(state, batch, dist)


class Flipped(Small):
    """A weight of rank 1 changes by itself."""

    def train_step(self, state: TrainState, batch: Any, dist: Any) -> Any:
        done = super().train_step(state, batch, dist)
        if (dist.rank, dist.step) == (1, 2):
            state.model[0].weight.data[0, 0] += 1
        return done


class Diverging(Small):
    """The loss of ``NAN_STEP`` is NaN, and so are all weights from then on."""

    def train_step(self, state: TrainState, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        loss = self.loss(self.forward(state.module, batch), batch)
        dist.backward(loss * (math.nan if dist.step + 1 == NAN_STEP else 1.0))
        state.optimizer.step()
        return state, {}


class Overflowing(Small):
    """The fifth step has a finite loss, and leaves an infinite weight."""

    def train_step(self, state: TrainState, batch: Any, dist: Any) -> Any:
        done = super().train_step(state, batch, dist)
        if dist.step + 1 == 5:
            state.model[2].bias.data[0] = -math.inf
        return done
