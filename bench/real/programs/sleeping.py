"""A model whose layers sleep instead of computing on a GPU, so that the network is the bottleneck.

It runs as an adapter or as a script in one of four modes. Environment variables set the number of ``LAYERS``, their
``WIDTH``, each layer's sleep (``FORWARD_S``), and the file for ``STAMPS``.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

import distroml
from distroml.runtime.training.communication.backends import shared_memory

LAYERS, WIDTH = int(os.environ["LAYERS"]), int(os.environ["WIDTH"])
FORWARD_S = float(os.environ["FORWARD_S"])
BATCH, STEPS = 2, 100

# Network namespaces share /proc, through which ranks would find each other's memory. Real hosts cannot.
patch.object(shared_memory, "_make", lambda *_, **__: None).start()


class Sleep(torch.autograd.Function):  # type: ignore[misc]
    @staticmethod
    def forward(context: Any, values: Tensor) -> Tensor:
        time.sleep(FORWARD_S)
        return values.clone()

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        time.sleep(2 * FORWARD_S)
        return gradient


class Layer(nn.Linear):  # type: ignore[misc]
    def forward(self, values: Tensor) -> Any:
        return Sleep.apply(values + super().forward(values).tanh())


def build_model() -> nn.Sequential:
    return nn.Sequential(*(Layer(WIDTH, WIDTH) for _ in range(LAYERS)))


def stamp(rank: int, step: int) -> None:
    with open(os.environ["STAMPS"], "a") as file:
        file.write(f"{[rank, os.getpid(), step + 1, time.monotonic()]}\n")


class Adapter(distroml.FrameworkAdapter):
    def build_model(self, spec: Any) -> nn.Module:
        return build_model()

    def build_optimizer(self, spec: Any, model: nn.Module) -> Any:
        return torch.optim.SGD(model.parameters(), lr=0.01)

    def build_dataset(self, spec: Any) -> Any:
        return TensorDataset(torch.randn(STEPS * spec.hyperparameters.batch_size, WIDTH))

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        dist.backward(state.module(batch[0]).square().mean())
        state.optimizer.step()
        stamp(dist.rank, dist.step)


def train(
    model: nn.Module,
    optimizer: Any,
    steps: Iterable[Any],
    backward: Callable[[Tensor], None] = Tensor.backward,
) -> None:
    for step, _ in enumerate(steps):
        backward(model(torch.randn(BATCH, WIDTH)).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        stamp(int(os.environ["RANK"]), step)


def parallelize(model: nn.Sequential, way: str) -> nn.Module:
    """Return the model under torch's own DDP or FSDP2."""
    torch.distributed.init_process_group("gloo")
    if way == "DDP":
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    mesh = torch.distributed.init_device_mesh("cpu", (torch.distributed.get_world_size(),))
    for module in (*model, model):
        fully_shard(module, mesh=mesh)
    return model


def main(way: str) -> None:
    torch.manual_seed(0)
    model = parallelize(build_model(), way) if way in ("DDP", "FSDP2") else build_model()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    if way == "elastic":
        train(model, optimizer, distroml.elastic(model, optimizer, save_every=STEPS).steps(STEPS))
    elif way == "in-place":
        from accelerate import Accelerator

        accelerator = Accelerator(cpu=True)
        loader = DataLoader(TensorDataset(torch.zeros(STEPS * accelerator.num_processes)))
        model, optimizer, loader = accelerator.prepare(model, optimizer, loader)
        for _ in distroml.epochs(1):
            train(model, optimizer, loader, accelerator.backward)
    else:
        train(model, optimizer, range(STEPS))


if __name__ == "__main__":
    main(sys.argv[1])
