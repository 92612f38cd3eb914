"""Adapters that derive things from the model's weights. ``model_options`` say where, and how the model is built."""

from __future__ import annotations

import copy
import os
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper

from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.state import arithmetic_flags
from distroml.spec import JobSpec

SAMPLES = 16


def network(*, wrapped: bool = False) -> nn.Sequential:
    block: nn.Module = nn.Sequential(nn.Linear(16, 16), nn.Tanh())
    block = checkpoint_wrapper(block) if wrapped else block
    first = nn.Linear(8, 16)
    first.weight.register_hook(lambda gradient: gradient * (torch.arange(16) % 2)[:, None])
    return nn.Sequential(first, block, nn.Linear(16, 4))


class WithMasters(torch.optim.SGD):
    """Updates copies in double precision, which it makes when it is made."""

    def __init__(self, parameters: Any) -> None:
        super().__init__(parameters, lr=0.2)
        for parameter in self.param_groups[0]["params"]:
            self.state[parameter]["master"] = parameter.detach().double()

    @torch.no_grad()
    def step(self, closure: Any = None) -> None:
        for parameter in self.param_groups[0]["params"]:
            if parameter.grad is not None:
                parameter.copy_(self.state[parameter]["master"].sub_(parameter.grad, alpha=0.2))


class Plain(FrameworkAdapter):
    def init_distributed(self, plan: Any) -> None:
        if self.spec.model_options.get("as_earlier_versions"):
            arithmetic_flags.use(1)

    def build_model(self, spec: JobSpec) -> nn.Module:
        options = spec.model_options
        if options.get("unseeded"):
            torch.manual_seed(os.getpid())
        with torch.device(str(options.get("device", "cpu"))):
            model = network(wrapped=bool(options.get("wrapped")))
        if "tied" in options:
            first, second = nn.Linear(4, 4), nn.Linear(4, 4)
            second.weight = first.weight if options["tied"] else second.weight
            model.extend([first, second])
        return model

    def build_dataset(self, spec: JobSpec) -> Any:
        inputs = torch.randn(SAMPLES, 8, generator=torch.Generator().manual_seed(1))
        return torch.utils.data.TensorDataset(inputs, torch.arange(SAMPLES) % 4)

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"1.0": "colwise", "2": "rowwise"}


class Anchored(Plain):
    """Stays near a copy of the first model, and trains master weights."""

    def build_model(self, spec: JobSpec) -> nn.Module:
        self.model = super().build_model(spec)
        self._copy_in("build_model")
        return self.model

    def build_optimizer(self, spec: JobSpec, model: nn.Module) -> Any:
        self._copy_in("build_optimizer")
        self.shift = model.get_parameter("2.bias").detach() * 3
        return WithMasters(model.parameters())

    def set_up(self, dist: Any) -> None:
        self._copy_in("set_up")

    def _copy_in(self, method: str) -> None:
        if self.spec.model_options["copied_in"] == method:
            self.reference = copy.deepcopy(self.model).requires_grad_(False)

    def loss(self, outputs: Any, batch: Any) -> Tensor:
        target = self.reference(batch[0]) + self.shift
        return super().loss(outputs, batch) + nn.functional.mse_loss(outputs, target)
