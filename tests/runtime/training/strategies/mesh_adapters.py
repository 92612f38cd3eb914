"""Adapters for pipelines and meshes: one that does much of what users do, and one for each thing that is refused."""

from __future__ import annotations

import random
from dataclasses import dataclass
from typing import Any, NamedTuple, cast

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import distroml
from distroml.runtime.training.state.modules.meta_parameters import is_hollow

WIDTH = 8


class Plain(distroml.FrameworkAdapter):
    def build_model(self, spec: Any) -> nn.Module:
        return nn.Sequential(*(nn.Linear(WIDTH, WIDTH) for _ in range(4)))

    def build_dataset(self, spec: Any) -> Any:
        inputs = torch.randn(67, WIDTH, generator=torch.Generator().manual_seed(1))
        return [(row, row.argmax()) for row in inputs]


class Counting(Plain):
    """Reports how many tensors the fullest rank computes with, and for how many it has optimizer state."""

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        with torch._C.DisableTorchFunctionSubclass():
            filled = sum(not is_hollow(one.data) for one in state.model.parameters())
        most = dist.all_reduce(torch.tensor([filled, len(state.optimizer.state)]), "max")
        return {"filled": most[0], "held": most[1]}


class Recalibrating(Plain):
    """Computes running statistics anew in ``evaluate``; its first layer keeps a result."""

    def build_model(self, spec: Any) -> nn.Module:
        first = nn.BatchNorm1d(WIDTH)
        first.register_forward_hook(lambda layer, _, outputs: setattr(layer, "kept", outputs))
        return nn.Sequential(first, nn.BatchNorm1d(WIDTH))

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        torch.optim.swa_utils.update_bn(torch.randn(2, 5, WIDTH), state.model)
        return {}


class Hidden(NamedTuple):
    values: Tensor
    mask: Tensor


class Entry(nn.Linear):
    def forward(self, inputs: Tensor, *, floor: float) -> Hidden:
        return Hidden(super().forward(inputs), inputs > floor)


class Middle(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Dropout(0.2))

    def forward(self, hidden: Hidden) -> Hidden:
        values = checkpoint(self.inner, hidden.values.relu_(), use_reentrant=False)
        return Hidden(values * hidden.mask, hidden.mask)


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.entry = Entry(WIDTH, WIDTH)
        self.entry.unused = nn.Parameter(torch.ones(()))
        self.middle = nn.Sequential(Middle(), Middle(), Middle())

    def forward(self, inputs: Tensor, *, floor: float) -> Any:
        return self.middle(self.entry(inputs, floor=floor))


class OwnLoop(Plain):
    """Augments, freezes, clips, counts and reports in ``train_step``; ranks call the model unequally often in ``evaluate``."""

    def build_model(self, spec: Any) -> nn.Module:
        return Net()

    def pipeline_layers(self, model: Any) -> list[nn.Module]:
        return [model.entry, *model.middle]

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"middle.0.inner.0": "colwise", "middle.2.inner.0": "rowwise"}

    def build_scheduler(self, spec: Any, optimizer: Any) -> Any:
        return torch.optim.lr_scheduler.StepLR(optimizer, 3, 0.5)

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        targets, inputs = batch.pop(), batch.pop()
        state.values["calls"] = state.values.get("calls", 0) + 1
        for layer in (state.model.entry, state.model.middle[0]):
            layer.requires_grad_(dist.step not in (2, 3))
        state.optimizer.zero_grad()
        noise = torch.randn_like(inputs) * random.random()
        scores = state.model(inputs + noise, floor=-1.0).values
        scores += torch.rand_like(scores)
        dist.backward(functional.cross_entropy(scores, targets), highest=scores.detach().max())
        norm = dist.clip(0.1)
        state.optimizer.step()
        return state, {"norm": norm, "mean": scores.detach().mean(), "calls": state.values["calls"]}

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        state.model.eval()
        total = 0.0
        for rows in range(1, 4) if dist.rank == 0 else ():
            with torch.inference_mode():
                total += float(state.model(torch.ones(rows, WIDTH), floor=0.0).values.sum())
        return {"total": dist.all_gather([total])[0][0]}


@dataclass
class Pair:
    first: Tensor
    second: Tensor


class Fork(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.inner = nn.Linear(WIDTH, WIDTH)

    def forward(self, given: Tensor | Pair) -> Pair:
        values = self.inner(given.first * given.second.cos() if isinstance(given, Pair) else given)
        return Pair(values, values)


class Forking(Plain):
    """Its layers return one tensor twice, in a dataclass, and straight from a layer that is in slices."""

    def build_model(self, spec: Any) -> nn.Module:
        return nn.Sequential(Fork(), Fork())

    def build_holdout(self, spec: Any) -> Any:
        return self.build_dataset(spec)

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"*.inner": "colwise"}

    def forward(self, module: nn.Module, batch: Any) -> Any:
        return module(batch[0]).first


class Refused(Plain):
    """Does what ``model_options.does`` names."""

    def build_model(self, spec: Any) -> nn.Module:
        model: Any = super().build_model(spec)
        model[0].kept = torch.zeros(())
        model[0].register_forward_hook(lambda layer, _, outputs: setattr(layer, "kept", outputs))
        if spec.model_options["does"] == "hook":
            model[0].weight.register_hook(torch.triu)
        return cast(nn.Module, model)

    def pipeline_layers(self, model: Any) -> list[nn.Module]:
        return list(model)[:: -1 if self.spec.model_options["does"] == "reverse" else 1]

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return {"0": "colwise"}

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        does, model = self.spec.model_options["does"], state.model
        if does == "exchange":
            dist.all_gather([1.0])
        loss = self.loss(model(batch[0]), batch)
        if does == "two_calls":
            model(batch[0])
        if does == "penalty":
            loss = loss + model[0].weight.square().sum()
        if does == "auxiliary":
            loss = loss + model[0].kept.mean()
        if does == "clamp":
            with torch.no_grad():
                model[3].weight.clamp_(-1, 1)
        if does != "skip":
            dist.backward(loss)
        if does == "two_backwards":
            dist.backward(loss)
        state.optimizer.step()

    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        if self.spec.model_options["does"] == "subgroup":
            dist.subgroup([0]).all_reduce(torch.ones(1))
        return {"part": state.model[1](torch.ones(WIDTH)).sum()}
