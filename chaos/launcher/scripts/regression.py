"""A small regression on shuffled samples, and its unbroken run in one process without DistroML."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch.utils.data import DataLoader, DistributedSampler

from chaos.launcher.scripts.model import SAMPLES

STEPS_PER_EPOCH = 10
_SIZE = SAMPLES * STEPS_PER_EPOCH


class Outcome(NamedTuple):
    samples: list[list[int]]
    """The sorted samples of each step."""
    weights: list[float]


def build() -> torch.nn.Module:
    """Return the network. Its shards are uneven, and those of the last layer are empty on all ranks but one."""
    torch.manual_seed(0)
    layers = torch.nn.Linear(3, 7), torch.nn.Tanh(), torch.nn.Linear(7, 1)
    return torch.nn.Sequential(*layers).double()


def optimizer_for(network: torch.nn.Module) -> tuple[torch.optim.Optimizer, Any]:
    """Return an optimizer with state, and a schedule that makes each step's number matter."""
    optimizer = torch.optim.AdamW(network.parameters(), lr=0.01)
    return optimizer, torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.99)


def loader_for(rank: int, world: int, batch: int) -> Any:
    samples: Any = range(_SIZE)
    return DataLoader(samples, batch, sampler=DistributedSampler(samples, world, rank))


def learn(numbers: torch.Tensor, network: Any, optimizer: Any, schedule: Any) -> None:
    inputs = (numbers[:, None] * torch.tensor([0.7, 1.3, 2.9], dtype=torch.float64)).sin()
    (network(inputs) - inputs.prod(1, keepdim=True)).square().mean().backward()
    optimizer.step()
    schedule.step()
    optimizer.zero_grad()


def unbroken(steps: int) -> Outcome:
    network, loader, samples = build(), loader_for(0, 1, SAMPLES), []
    optimizer, schedule = optimizer_for(network)
    for epoch in range(steps // STEPS_PER_EPOCH):
        loader.sampler.set_epoch(epoch)
        for numbers in loader:
            learn(numbers, network, optimizer, schedule)
            samples.append(sorted(numbers.tolist()))
    return Outcome(samples, torch.cat([part.flatten() for part in network.parameters()]).tolist())
