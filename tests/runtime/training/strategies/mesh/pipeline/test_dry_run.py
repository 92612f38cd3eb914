"""Stages that would not train what the model computes are refused; others pass, and keep no trace of the check."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.communication.device import CPU
from distroml.runtime.training.state.modules.meta_parameters import hollow
from distroml.runtime.training.strategies.mesh.pipeline import dry_run
from distroml.runtime.training.strategies.mesh.pipeline.calls import StageDone
from distroml.runtime.training.strategies.mesh.pipeline.stages import stages_of
from distroml.runtime.training.strategies.mesh.pipeline.stand_ins import standing_in


class Layer(nn.Linear):
    def __init__(self, then: Callable[[Any, Tensor], Any] = lambda _, x: x) -> None:
        super().__init__(8, 8)
        self.then = then

    def forward(self, x: Tensor) -> Any:
        return self.then(self, super().forward(x))


class Model(nn.ModuleList):
    def __init__(self, does: Callable[..., Any], layers: Sequence[nn.Module] = ()) -> None:
        super().__init__(layers or [Layer(), Layer()])
        self.does = does

    def forward(self, x: Tensor) -> Any:
        return self.does(x, *self)


class Children(FrameworkAdapter):
    def pipeline_layers(self, model: nn.Module) -> list[nn.Module]:
        return list(model.children())


def keep(layer: Any, x: Tensor) -> Tensor:
    layer.kept = x.square().mean()
    return x


def check(model: nn.Module, more: Callable[[], Any] = lambda: 0, stages: int = 2) -> list[str]:
    """What the check says; ``more`` is added to the loss."""

    def train_step(backward: Any) -> None:
        torch.manual_seed(0)
        x = torch.randn(6, 8)
        with suppress(StageDone):
            backward(functional.mse_loss(model(x), x) + more())

    for parameter in model.parameters():
        hollow(parameter, CPU)
    said: list[str] = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dry_run, "say", said.append)
        dry_run.check_stages(model, stages_of(Children(), model, stages), train_step, CPU)
    return said


OTHER: dict[str, Callable[..., Any]] = {
    "order": lambda x, a, b: a(b(x)),
    "activation": lambda x, a, b: b(a(x).relu()),
    "skip": lambda x, a, b: b(a(x)) + x,
    "scale": lambda x, a, b: b(a(x * 1.01)),
    "dropout": lambda x, a, b: b(functional.dropout(a(x), 0.1)),
    "twice": lambda x, a, b: b(b(a(x))),
}


@pytest.mark.parametrize("case", OTHER)
def test_a_model_that_does_more_than_its_layers(case: str) -> None:
    with pytest.raises(DistroMLError, match="do not compute what the model does"):
        check(Model(OTHER[case]))


def test_rounding_is_no_difference() -> None:
    assert check(Model(lambda x, a, b: b(a(x) / 3 * 7 * (3 / 7)))) == []


@pytest.mark.parametrize(("layer", "stages"), [(0, 2), (1, 2), (0, 1)])
def test_an_auxiliary_loss_in_an_attribute_even_before_it_counts(layer: int, stages: int) -> None:
    model: Any = nn.Sequential(Layer(keep), Layer(keep))
    with pytest.raises(DistroMLError, match=f"the loss uses .* left in '{layer}.kept'"):
        check(model, lambda: 0.0 * model[layer].kept, stages)


def test_a_mask_that_goes_around_the_pipeline() -> None:
    masks = []

    def note(_: Any, x: Tensor) -> Tensor:
        masks.append(x > 0)
        return x

    with pytest.raises(DistroMLError, match=r"later stage .* left in a variable"):
        check(nn.Sequential(Layer(note), Layer(lambda _, x: x * masks.pop())))


def test_caches_unused_results_and_branches_on_values_pass_and_leave_nothing() -> None:
    def cached(layer: Any, x: Tensor) -> Any:
        if not layer.cache:
            layer.cache.append(x.new_ones(8).cumsum(0).type_as(x))
        return x * layer.cache[0]

    shared: Any = Layer(cached)
    shared.cache = []
    routed = Layer(lambda _, x: x + x[x > 0].mean() if x.max() > 0 else x)
    normed = nn.utils.spectral_norm(Layer())
    model = nn.Sequential(nn.Sequential(shared, Layer(keep), nn.BatchNorm1d(8), normed))
    model.append(nn.Sequential(nn.Dropout(), routed, shared))
    before = [one.clone() for one in model.buffers()]

    assert check(model) == []
    assert all(map(torch.equal, model.buffers(), before))
    assert not shared.cache
    assert not any(hasattr(one, "kept") for one in model.modules())


def test_what_train_step_sets_up_before_it_calls_the_model_lasts() -> None:
    model = nn.Sequential(Layer(), Layer())
    model.register_forward_pre_hook(lambda *_: setattr(model[0].weight, "requires_grad", False))
    assert check(model) == []
    assert not model[0].weight.requires_grad
    assert "forward" not in vars(model)
    assert torch.is_grad_enabled()


def test_a_model_that_cannot_be_checked_is_told_so() -> None:
    (said,) = check(nn.ModuleList([Layer(), Layer()]))
    assert "Could not check" in said


def test_the_weights_of_many_layers_take_the_memory_of_few() -> None:
    with torch.device("meta"):
        model = nn.Sequential(*(nn.Linear(256, 256) for _ in range(50)))
    with standing_in(model, CPU):
        storages = {one.untyped_storage() for one in model.parameters()}
    assert sum(one.nbytes() for one in storages) < 2 * 256 * 256 * 4
