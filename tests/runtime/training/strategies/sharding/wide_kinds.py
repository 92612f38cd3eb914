"""Adapters whose parameters are large enough to be split, and optimizers that torch does not have."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

import distroml
from distroml.runtime.training.communication.backends import shared_memory
from distroml.runtime.training.strategies.sharding.sums import Sums
from tests.runtime.worker.trained_kinds import Averaged, points


class Wide(distroml.FrameworkAdapter):
    """With the default step, rows of odd lengths, and a tied weight."""

    asks: dict[str, Any] = {}

    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        first, second = nn.Linear(259, 259), nn.Linear(259, 259)
        second.weight = first.weight
        return nn.Sequential(nn.Linear(6, 259), first, nn.Tanh(), second, nn.Linear(259, 3))

    def build_dataset(self, spec: distroml.JobSpec) -> Any:
        return points()


class Apart(Wide):
    """Its process shares no memory, as if on a host of its own: each exchange is then a collective that a test can aim at."""

    def init_distributed(self, plan: Any) -> None:
        shared_memory._make = lambda token, size_bytes: None


class CutOffBeforeTheVote(Apart):
    """In the second step rank 0 waits for the end of rank 2 instead of voting, so it rolls back while rank 1 updates."""

    def set_up(self, dist: Any) -> None:
        group, measure = dist.group, Sums.measure

        def measure_and_wait(sums: Sums) -> None:
            measure(sums)
            if sums.transport.group is group and dist.step == 1:
                group.recv(torch.zeros(1), 2)

        if (group.generation, group.rank) == (1, 0):
            Sums.measure = measure_and_wait  # type: ignore[assignment, method-assign]


class AveragedApart(Averaged, Apart):
    pass


class Convolution(Wide):
    def build_model(self, spec: distroml.JobSpec) -> nn.Module:
        layers = nn.Linear(6, 288), nn.Unflatten(1, (32, 3, 3)), nn.Conv2d(32, 181, 3), nn.Flatten()
        return nn.Sequential(*layers).to(memory_format=torch.channels_last)


class Signs(torch.optim.Optimizer):
    """Elementwise, and counts its steps in a plain number."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, {"lr": 0.01})

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for group in self.param_groups:
            for parameter in group["params"]:
                slots = self.state[parameter]
                slots["count"] = slots.get("count", 0) + 1
                total = slots.setdefault("total", torch.zeros_like(parameter)).add_(parameter.grad)
                parameter.sub_(self.direction(total), alpha=group["lr"] / slots["count"])

    def direction(self, total: Tensor) -> Tensor:
        return total.sign()


class ByLayer(Signs):
    def direction(self, total: Tensor) -> Tensor:
        return total / total.norm()


class ByModel(Signs):
    def direction(self, total: Tensor) -> Tensor:
        return total / sum(one.grad.norm() for one in self.param_groups[0]["params"])


class Noisy(Signs):
    def direction(self, total: Tensor) -> Tensor:
        return total + torch.randn_like(total)
