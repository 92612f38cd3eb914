"""Adapters whose data spoils chosen steps, and the plain loop that they are held against."""

import math

import torch
from torch import nn
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import distroml
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.batches.sample_order import SampleOrder

SAMPLES, BATCH = 44, 8
"""So an epoch has six steps, of which the last is short."""


class Spoiled:
    """Multiplies the inputs of one sample in some steps of the first epoch, or fails to read it."""

    digest = "spoiled"

    def __init__(self, whole, spec):
        self.whole, size = whole, spec.hyperparameters.batch_size
        order = SampleOrder(len(whole), self.digest, spec.seed)
        self.factors = {
            int(order.indices(0, 0, len(whole))[(int(step) - 1) * size + size // 3]): factor
            for step, factor in (one.split(":") for one in spec.params.get("spoiled", "").split())
        }

    def __len__(self):
        return len(self.whole)

    def batch(self, indices):
        inputs, targets = self.whole.batch(indices)
        factors = torch.tensor([float(self.factors.get(int(one), 1)) for one in indices])
        return inputs * factors[:, None], targets


class Builtin(BuiltinAdapter):
    """``params.spoiled`` is such as ``"25:1e6 30:nan 31:unreadable"``."""

    def build_dataset(self, spec):
        return Spoiled(super().build_dataset(spec), spec)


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
