"""Adapters whose data spoils chosen steps, and the plain loop that they are held against."""

import math
import time
from pathlib import Path

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import distroml
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.batches.sample_order import SampleOrder

SAMPLES, BATCH = 44, 8
"""So an epoch has six steps, of which the last is short."""


class Spoiled:
    """Multiplies the inputs of a quarter of the batch in some steps of the first epoch, or fails to read them."""

    digest = "spoiled"

    def __init__(self, whole, spec):
        self.whole, size = whole, spec.hyperparameters.batch_size
        order = SampleOrder(len(whole), self.digest, spec.seed).indices(0, 0, len(whole))
        self.factors = {}
        for steps, factor in (one.split(":") for one in spec.params.get("spoiled", "").split()):
            first, _, last = steps.partition("-")
            for step in range(int(first) - 1, int(last or first)):
                spoiled = order[step * size :][size // 4 : size // 2]
                self.factors |= dict.fromkeys(spoiled.tolist(), factor)

    def __len__(self):
        return len(self.whole)

    def batch(self, indices):
        inputs, targets = self.whole.batch(indices)
        factors = torch.tensor([float(self.factors.get(int(one), 1)) for one in indices])
        return inputs * factors[:, None], targets


class Builtin(BuiltinAdapter):
    """``params.spoiled`` is such as ``"25:1e6 30-32:nan 40:unreadable"``."""

    def build_dataset(self, spec):
        return Spoiled(super().build_dataset(spec), spec)


class Paced(Builtin):
    """Leaves time for checkpoints, and to kill somebody."""

    def loss(self, outputs, batch):
        time.sleep(0.02)
        return super().loss(outputs, batch)


class Erring(Paced):
    """On rank 1, once in a run, the loss of step ``params.at`` is multiplied by ``params.by``; without that, a weight is damaged."""

    def train_step(self, state, batch, dist):
        params, loss = self.spec.params, self.loss(self.forward(state.module, batch), batch)
        is_due = (dist.rank, dist.step + 1) == (1, params["at"])
        strikes = is_due and not Path(params["mark"]).exists()
        if strikes:
            Path(params["mark"]).touch()
        state.optimizer.zero_grad()
        dist.backward(loss * float(params.get("by", 1) if strikes else 1))
        state.optimizer.step()
        if strikes and "by" not in params:
            next(state.model.parameters()).data.mul_(1e6)
        return state, {}


def samples():
    inputs = torch.randn(SAMPLES, 4, generator=torch.Generator().manual_seed(1))
    return TensorDataset(inputs, inputs.sum(1, keepdim=True).sin())


def new_model():
    torch.manual_seed(2)
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Linear(8, 1))


def new_optimizer(model):
    return torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.9)


def new_scheduler(optimizer):
    return torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.95)


def plain_loop(epochs, skipped):
    """The model after ``epochs``, each of which is a list of batches."""
    model = new_model()
    optimizer = new_optimizer(model)
    scheduler = new_scheduler(optimizer)
    for step, (inputs, targets) in enumerate((one for epoch in epochs for one in epoch), start=1):
        if step in skipped:
            continue
        optimizer.zero_grad()
        nn.functional.mse_loss(model(inputs), targets).backward()
        optimizer.step()
        scheduler.step()
    return model


class Indexed(distroml.FrameworkAdapter):
    """Its loss is NaN in the steps of ``params.nan``."""

    def build_dataset(self, spec):
        return samples()

    def build_model(self, spec):
        return new_model()

    def build_optimizer(self, spec, model):
        return new_optimizer(model)

    def build_scheduler(self, spec, optimizer):
        return new_scheduler(optimizer)

    def train_step(self, state, batch, dist):
        inputs, targets = batch
        if str(dist.step + 1) in self.spec.params.get("nan", "").split():
            inputs = inputs * math.nan
        state.optimizer.zero_grad()
        dist.backward(nn.functional.mse_loss(state.model(inputs), targets))
        state.optimizer.step()
        return state, {}

    def evaluate(self, state, dist):
        return {"evaluated": 1.0}


class Stream(IterableDataset):
    def __iter__(self):
        return iter(samples())


class Streamed(Indexed):
    def build_dataset(self, spec):
        return Stream()


class Loaded(Indexed):
    def build_dataloader(self, spec, shard, shards):
        return DataLoader(samples(), BATCH)


class LoadedWithoutLength(Indexed):
    def build_dataloader(self, spec, shard, shards):
        return DataLoader(Stream(), BATCH)


class TwoUpdates(Indexed):
    """As in adversarial training, its second loss comes after an update. Only that one is NaN."""

    def train_step(self, state, batch, dist):
        inputs, targets = batch
        is_spoiled = str(dist.step + 1) in self.spec.params.get("nan", "").split()
        for factor in (1.0, math.nan if is_spoiled else 100.0):
            state.optimizer.zero_grad()
            dist.backward(factor * nn.functional.l1_loss(state.model(inputs), targets))
            dist.clip(1.0)
            state.optimizer.step()
        return state, {}


class Rooted(Indexed):
    """Its loss stays finite in the steps of ``params.nan``, and its gradients do not."""

    def train_step(self, state, batch, dist):
        inputs, targets = batch
        is_spoiled = str(dist.step + 1) in self.spec.params.get("nan", "").split()
        assert all(one.isfinite().all() for one in state.model.parameters())  # as BCELoss does
        squares = (state.model(inputs) - targets).square().mean()
        state.optimizer.zero_grad()
        dist.backward((squares * (not is_spoiled)).sqrt())
        state.optimizer.step()
        return state, {}
