"""Adapters that make life hard for a strategy under which the model is never whole."""

from __future__ import annotations

import copy
import gc
import sys
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint
from torch.utils.data import TensorDataset

from distroml import FrameworkAdapter
from distroml.runtime.training.communication.backends import same_host
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.strategies.fsdp import casts
from distroml.runtime.training.strategies.sharding import reduce_scatter, transport
from distroml.spec import JobSpec

WIDTH, CLASSES = 8, 4


class Plain(FrameworkAdapter):
    evaluation_batch = 16

    def init_distributed(self, plan: Any) -> None:
        reduce_scatter.BUCKET_BYTES = 400  # so that sums and gathers take turns, as in large models

    def build_model(self, spec: JobSpec) -> nn.Module:
        return nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Tanh(), nn.Linear(WIDTH, CLASSES))

    def build_dataset(self, spec: JobSpec) -> Any:
        return TensorDataset(torch.randn(97, WIDTH), torch.randint(CLASSES, (97,)))

    def build_holdout(self, spec: JobSpec) -> Any:
        return self.build_dataset(spec)


def _share_no_memory() -> None:
    for module in (same_host, transport):
        patch.object(module, "share", return_value=None).start()


class Apart(Plain):
    """Its ranks share no memory. A step has up to 13 exchanges: two for each unit in each pass, four for the sums, and the vote."""

    def init_distributed(self, plan: Any) -> None:
        _share_no_memory()

    def build_holdout(self, spec: JobSpec) -> None:
        return None


class Recomputing(nn.Sequential):
    def forward(self, x: Tensor) -> Any:
        return checkpoint(super().forward, x, use_reentrant=False)


class Tangle(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.convolution, self.norm = nn.Conv2d(2, 2, 3, padding=1), nn.BatchNorm1d(WIDTH)
        self.convolution.weight.data = self.convolution.weight.to(memory_format=torch.channels_last)
        self.layers = nn.ModuleList(nn.Linear(WIDTH, WIDTH) for _ in range(7))
        self.layers[0].requires_grad_(False)
        self.inner = Recomputing(nn.Linear(WIDTH, WIDTH), nn.Tanh())
        self.head = nn.Linear(WIDTH, CLASSES)

    def forward(self, x: Tensor) -> Tensor:
        frozen, twice, sometimes, _never, reentrant, recomputed, viewed = self.layers
        x = self.norm(self.convolution(x.view(-1, 2, 2, 2)).flatten(1))
        x = twice(twice(frozen(x)).tanh())
        if torch.rand(()) < 0.4:
            x = sometimes(x)
        x = checkpoint(reentrant, x, use_reentrant=True)
        x = checkpoint(recomputed, x, use_reentrant=False)
        x = self.inner(viewed(x.unsqueeze(1)).relu_().squeeze(1))
        return functional.linear(x, self.head.weight) * self.scale


class Tangled(Plain):
    """Ranks need different units, in training and in evaluation, and also outside of their forward passes."""

    def build_model(self, spec: JobSpec) -> nn.Module:
        return Tangle()

    def fsdp_units(self, model: Any) -> Any:
        return [model.convolution, *model.layers, model.inner, model.head]

    def train_step(self, state: Any, batch: Any, dist: Dist) -> Any:
        state.model.layers[0].requires_grad_(state.step >= 4)
        state.optimizer.zero_grad()
        loss = self.loss(state.model(batch[0]), batch)
        dist.backward(loss + 0.01 * state.model.layers[6].weight.square().sum())
        norm = dist.clip(0.1)
        state.optimizer.step()
        return state, {"norm": norm}

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        with torch.inference_mode():
            found = super().evaluate(state, dist)
            if dist.rank == 0:
                sample = torch.ones(1, WIDTH, device=dist.device)
                found["sample"] = float(state.model.eval()(sample).sum())
                found["weights"] = sum(float(w.sum()) for w in state.model.state_dict().values())
        return found


class TangledApart(Tangled):
    """Its ranks share no memory, so a thread prefetches for them, often the wrong unit."""

    def init_distributed(self, plan: Any) -> None:
        super().init_distributed(plan)
        _share_no_memory()


class Leaky(nn.Linear):
    """Uses its input twice, and has results in a list of its caller's, in an attribute and in an object."""

    def forward(self, x: Tensor, skips: list[Tensor]) -> Any:
        y = super().forward(x).tanh() + x
        skips.append(y)
        self.penalty = (y @ self.weight).square().mean()
        return SimpleNamespace(y=y)


class Leaks(Plain):
    def build_model(self, spec: JobSpec) -> nn.Module:
        return nn.ModuleList(Leaky(WIDTH, WIDTH) for _ in range(3))

    def forward(self, module: Any, batch: Any) -> Any:
        assert not torch.distributed.is_initialized(), "libraries would take it for all ranks"
        x, skips = batch[0], [batch[0]]
        for layer in module:
            x = layer(x, skips).y + x
        return (x + sum(skips)) / (1 + sum(vars(layer).pop("penalty") for layer in module))


class Adversarial(Plain):
    """Has a backward pass of its own before that of the step."""

    def forward(self, module: nn.Module, batch: Any) -> Any:
        with torch.enable_grad():
            x = batch[0].unsqueeze(1).requires_grad_()
            (slope,) = torch.autograd.grad(module(x).relu_().sum(), x)
        return module(batch[0] + slope.squeeze(1))


class AdversarialThroughLeaks(Adversarial, Leaks):
    """Its own backward pass begins within the units. Autocast's copies of their small weights are freed too."""

    def init_distributed(self, plan: Any) -> None:
        super().init_distributed(plan)
        casts.MIN_ELEMENTS = 0

    def forward(self, module: Any, batch: Any) -> Any:
        return super().forward(lambda x: Leaks.forward(self, module, [x]), batch)


class TorchLayers(Plain):
    """Layers that keep lists of their weights, derive them or are compiled, in units within units."""

    def build_model(self, spec: JobSpec) -> nn.Module:
        layer = nn.TransformerEncoderLayer(WIDTH, 2, 16, batch_first=True)
        compiled: Any = torch.compile(nn.Linear(WIDTH, WIDTH), backend="aot_eager")
        normed = nn.utils.parametrizations.weight_norm(nn.Linear(WIDTH, WIDTH))
        segment = Recomputing(nn.Linear(WIDTH, WIDTH), nn.Tanh(), normed)
        in_place = nn.Sequential(nn.ReLU(inplace=True), nn.Linear(WIDTH, WIDTH))
        return nn.Sequential(layer, compiled, segment, in_place, nn.LSTM(WIDTH, CLASSES))

    def fsdp_units(self, model: Any) -> Any:
        return [*model, model[0].linear1, *model[2]]

    def forward(self, module: nn.Module, batch: Any) -> Any:
        return module(batch[0].unsqueeze(1))[0].squeeze(1)


class OnMeta(Plain):
    hidden, layers = 200, 2

    def build_model(self, spec: JobSpec) -> nn.Module:
        with torch.device("meta"):
            middle = [nn.Linear(self.hidden, self.hidden) for _ in range(self.layers)]
            return nn.Sequential(
                nn.Linear(WIDTH, self.hidden), *middle, nn.Linear(self.hidden, CLASSES)
            )


class Deep(OnMeta):
    """Reports the most that a rank had in tensors, in sizes of the model: while it was made, and late in each pass."""

    hidden, layers, most_bytes = 256, 24, 0

    def build_model(self, spec: JobSpec) -> nn.Module:
        gc.freeze()  # only what is made from now on counts
        model: Any = super().build_model(spec)
        model[-1].register_forward_hook(self._look)
        model[1].register_full_backward_hook(self._look)
        return model

    def init_module(self, name: str, module: nn.Module) -> None:
        super().init_module(name, module)
        if name == str(self.layers):
            self._look()

    def _look(self, *_: object) -> None:
        tensors = [one for one in gc.get_objects() if type(one) in (Tensor, nn.Parameter)]
        storages = {one.untyped_storage() for one in tensors if not one.is_meta}
        # Memory that ranks share has a fixed size, whatever the model's.
        size_bytes = sum(one.nbytes() for one in storages if one.resizable())
        self.most_bytes = max(self.most_bytes, size_bytes)

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        model_bytes = sum(one.nbytes for one in state.model.parameters())
        return {"most": max(dist.all_gather([self.most_bytes]))[0] / model_bytes}


class CountsImports(Plain):
    def init_distributed(self, plan: Any) -> None:
        self.modules = len(_distributed_modules())

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        return {"imported": len(_distributed_modules()) - self.modules}


def _distributed_modules() -> list[str]:
    return [name for name in sys.modules if name.startswith(("distroml", "torch.distributed"))]


class Clamps(Plain):
    def forward(self, module: Any, batch: Any) -> Any:
        module[0].weight.data.clamp_(-0.1, 0.1)
        return super().forward(module, batch)


class PenalizesGradients(Plain):
    def forward(self, module: nn.Module, batch: Any) -> Any:
        outputs = module(batch[0].requires_grad_())
        return outputs + torch.autograd.grad(outputs.sum(), batch[0], create_graph=True)[0].norm()


class CopiesTheModel(Plain):
    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        return {"sample": float(copy.deepcopy(state.model)(torch.ones(1, WIDTH)).sum())}


class ComputesAfterBackward(Plain):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any:
        super().train_step(state, batch, dist)
        return state, {"after": state.model(batch[0]).mean()}
