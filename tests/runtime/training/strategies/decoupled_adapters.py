"""Adapters for the strategies whose workers do not meet in each step."""

from __future__ import annotations

import copy
import os
import time
from pathlib import Path
from typing import Any
from unittest import mock

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import TensorDataset

from distroml import FrameworkAdapter
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist

WAIT_LIMIT_S = 60.0
POLL_S = 0.01


def samples(count: int, seed: int) -> tuple[Tensor, Tensor]:
    inputs = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return inputs, inputs.argmax(1)


def linear() -> nn.Linear:
    model = nn.Linear(4, 4, bias=False)
    model.weight.data = samples(4, 99)[0]
    return model


def batches_of(shard: int) -> list[tuple[Tensor, Tensor]]:
    """Shard 0 has seven batches of 4 samples, shard 1 six of 5."""
    return [samples(4 + shard, 10 * shard + at) for at in range(7 - shard)]


def optimizer_of(model: nn.Module) -> torch.optim.SGD:
    return torch.optim.SGD(model.parameters(), lr=0.2, momentum=0.5)


class Linear(FrameworkAdapter):
    """Simple enough to be trained again by hand."""

    def build_model(self, spec: Any) -> nn.Module:
        return linear()

    def build_optimizer(self, spec: Any, model: nn.Module) -> Any:
        return optimizer_of(model)

    def build_dataloader(self, spec: Any, shard: int, shards: int) -> Any:
        return batches_of(shard)


class Slow(Linear):
    """Shard 0 does not take its second step before shard 1 has begun its fourth."""

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        signal = Path(os.environ["SIGNAL_FILE"])
        if (dist.shard, dist.step) == (1, 3):
            signal.touch()
        limit_s = time.monotonic() + WAIT_LIMIT_S
        while (dist.shard, dist.step) == (0, 1) and not signal.exists():
            assert time.monotonic() < limit_s, "the other worker waits for this one"
            time.sleep(POLL_S)
        return super().train_step(state, batch, dist)


class Leisurely(Linear):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        time.sleep(10 * POLL_S)
        return super().train_step(state, batch, dist)


class OnSlowLink(Linear):
    """The transfer that ``SLOW_CALL`` names lasts as long as the test."""

    def init_distributed(self, plan: Any) -> None:
        mock.patch(os.environ["SLOW_CALL"], side_effect=lambda *_: time.sleep(WAIT_LIMIT_S)).start()


class Stopping(Linear):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        super().train_step(state, batch, dist)
        return state, {"stop": (dist.shard, dist.step) == (1, 2), "shard": dist.shard}


class Rich(FrameworkAdapter):
    """Running statistics, dropout, tied and frozen weights, a schedule, clipping, values, and a short last batch."""

    def build_model(self, spec: Any) -> nn.Module:
        hidden = [nn.Linear(192, 192), nn.Tanh(), nn.Linear(192, 192)]
        hidden[2].weight = hidden[0].weight
        first = nn.Linear(4, 192).requires_grad_(False)
        return nn.Sequential(
            first, nn.BatchNorm1d(192), nn.Dropout(0.1), *hidden, nn.Linear(192, 4)
        )

    def build_scheduler(self, spec: Any, optimizer: Any) -> Any:
        return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97)

    def build_dataset(self, spec: Any) -> Any:
        return TensorDataset(*samples(10 * 32 + 4, 0))

    def build_holdout(self, spec: Any) -> Any:
        return TensorDataset(*samples(16, 1))

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        state.values["calls"] = state.values.get("calls", 0) + 1
        assert state.values["calls"] == dist.step + 1
        state.model[0].requires_grad_(dist.step >= 8)
        state.optimizer.zero_grad()
        dist.backward(self.loss(state.module(batch[0]), batch))
        dist.clip(0.5)
        state.optimizer.step()


class TwoOptimizers(Rich):
    """One needs whole matrices, and the other makes its state before the first step."""

    train_step = FrameworkAdapter.train_step
    build_scheduler = FrameworkAdapter.build_scheduler

    def build_optimizer(self, spec: Any, model: nn.Module) -> Any:
        matrices, vectors = ([one for one in model.parameters() if one.ndim == n] for n in (2, 1))
        return [torch.optim.Adafactor(matrices), torch.optim.Adagrad(vectors)]


class MeanTeacher(Rich):
    """An average of the weights and a buffer that is not persistent have a part in the loss, and so in the digest."""

    def build_model(self, spec: Any) -> nn.Module:
        model = super().build_model(spec)
        self.average = copy.deepcopy(model).requires_grad_(False).eval()
        model.register_buffer("gain", torch.ones(()), persistent=False)
        return model

    def loss(self, outputs: Any, batch: Any) -> Tensor:
        return super().loss(outputs, batch) + functional.mse_loss(outputs, self.average(batch[0]))

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        state.model.gain *= 1.01
        super().train_step(state, (batch[0] * state.model.gain, batch[1]), dist)
        for mean, now in zip(self.average.parameters(), state.model.parameters(), strict=True):
            mean.lerp_(now.detach(), 0.1)


class Streaming(FrameworkAdapter):
    """Five batches in an epoch, which nobody knows ahead."""

    def build_model(self, spec: Any) -> nn.Module:
        return linear()

    def build_dataset(self, spec: Any) -> Any:
        return zip(*samples(150, 0), strict=True)


class Misusing(Linear):
    """Does what the job's name says."""

    def set_up(self, dist: Dist) -> None:
        self.everybody = dist

    def build_scheduler(self, spec: Any, optimizer: Any) -> Any:
        plateau = torch.optim.lr_scheduler.ReduceLROnPlateau
        return plateau(optimizer) if spec.name == "plateau" else None

    def build_dataloader(self, spec: Any, shard: int, shards: int) -> Any:
        return iter(batches_of(shard)) if spec.name == "no-length" else batches_of(shard)

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        name = self.spec.name
        if name == "exchange":
            dist.all_gather([1.0])
        if name == "kept-dist":
            self.everybody.all_gather([1.0])
        if name == "own-rate":
            state.optimizer.param_groups[0]["lr"] = 0.1 + dist.shard
        dist.backward(self.loss(state.module(batch[0]), batch))
        if name == "gradients":
            nn.utils.clip_grad_norm_(state.model.parameters(), 1.0)
        if name == "norm":
            float(dist.clip(1.0))
        if name != "no-update":
            state.optimizer.step()
        if name == "weights":
            state.model.weight.data.clamp_(-1, 1)
