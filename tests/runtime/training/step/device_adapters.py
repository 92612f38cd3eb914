"""Adapters with what would make a host wait for its device: buffers, counts and metrics that only the device knows."""

from __future__ import annotations

import os
import signal
import threading
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn import functional

from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.communication.backends.nccl import DeviceGroup
from distroml.runtime.training.gradients import buckets

IGNORED = -100
BUCKET_BYTES = 300 * 1024
GARBAGE_STEP = 3
TIMEOUT_S = 30


class Counting(nn.Module):
    """Has a sum, a maximum and a constant."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))
        self.register_buffer("largest", torch.zeros(8))
        self.register_buffer("mask", torch.arange(8) > 0)

    def forward(self, inputs: Tensor) -> Tensor:
        if self.training:
            self.seen += len(inputs)
            self.largest.copy_(torch.maximum(self.largest, inputs.detach().amax(0)))
        # The gradient of a constant feature would overflow within so many norms.
        return inputs * (1 + self.mask)


class Normalized(FrameworkAdapter):
    """Has 50 BatchNorm layers, and a parameter without a gradient."""

    state_rules = {"0.seen": "sum", "0.largest": "max"}

    def build_model(self, spec: Any) -> nn.Module:
        model = nn.Sequential(Counting(), *(nn.BatchNorm1d(8) for _ in range(50)), nn.Linear(8, 4))
        model[0].unused = nn.Parameter(torch.ones(1))
        return model

    def build_dataset(self, spec: Any) -> Any:
        inputs = torch.randn(512, 8)
        return torch.utils.data.TensorDataset(inputs, inputs[:, :4].argmax(1))


class Masked(FrameworkAdapter):
    """Divides by its number of targets, which is 0 in some parts, and has metrics of both kinds."""

    def build_model(self, spec: Any) -> nn.Module:
        return nn.Sequential(nn.Linear(8, 16), nn.Tanh(), nn.Linear(16, 4))

    def build_dataset(self, spec: Any) -> Any:
        inputs = torch.randn(512, 8)
        targets = inputs[:, :4].argmax(1).masked_fill(torch.rand(512) < 0.8, IGNORED)
        return torch.utils.data.TensorDataset(inputs, targets)

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        outputs, has_target = state.model(batch[0]), batch[1] != IGNORED
        each = functional.cross_entropy(outputs, batch[1].clamp(min=0), reduction="none")
        loss = (each * has_target).sum() / has_target.sum()
        dist.backward(loss, largest=outputs.max(), targets=has_target.sum())
        state.optimizer.step()
        return state, {"loss": loss, "least": outputs.min(), "mean": outputs.mean()}


class SometimesEmpty(Masked):
    """Each other batch has no target, and must leave neither gradients nor a smaller loss scale."""

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        is_empty, scale = state.step % 2 == 1, state.loss_scale.scale
        targets = torch.full_like(batch[1], IGNORED if is_empty else 0)
        result = super().train_step(state, (batch[0], targets), dist)
        if is_empty:
            assert all(one.grad is None for one in state.model.parameters())
            assert state.loss_scale.scale == scale
        return result


class SmallBuckets(BuiltinAdapter):
    def set_up(self, dist: Any) -> None:
        buckets.BUCKET_BYTES = buckets.FIRST_BUCKET_BYTES = BUCKET_BYTES


class TalkingInBackward(SmallBuckets):
    """Calls ``dist`` late in backward: on rank 0 before the first bucket is launched, on rank 1 after it."""

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        if dist.step == 0:  # its buckets wait for the end of backward
            return super().train_step(state, batch, dist)
        launched, has_talked, put = threading.Event(), threading.Event(), DeviceGroup._put

        def in_order(*arguments: Any) -> None:
            assert dist.rank == 1 or has_talked.wait(TIMEOUT_S)
            put(*arguments)
            launched.set()

        def talk(gradient: Tensor) -> None:
            assert dist.rank == 0 or launched.wait(TIMEOUT_S)
            own, other = gradient.new_full((1,), dist.rank + 1), 1 - dist.rank
            assert dist.send_recv(own, other, other).item() == other + 1
            assert dist.all_reduce(own).item() == 3
            has_talked.set()

        first = next(state.model.parameters())
        with first.register_hook(talk), patch.object(DeviceGroup, "_put", in_order):
            return super().train_step(state, batch, dist)


class OnHosts(SmallBuckets):
    """Its workers believe that each node is a host."""

    def init_distributed(self, plan: Any) -> None:
        self.node = plan.join.nodes[plan.join.rank]

    def set_up(self, dist: Any) -> None:
        super().set_up(dist)
        dist._group.host = self.node


class Garbage(BuiltinAdapter):
    """Rank 1 once sends NaN and is gone when its kernels have ended, as one whose communicator was aborted."""

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        if (dist.rank, dist.step, dist._group.generation) != (1, GARBAGE_STEP, 1):
            return super().train_step(state, batch, dist)
        wait_for = dist._attempt.context.readback._wait_for
        dist._attempt.context.readback._wait_for = lambda event: (
            wait_for(event),
            os.kill(os.getpid(), signal.SIGKILL),
        )
        return super().train_step(state, (batch[0] * torch.nan, batch[1]), dist)
