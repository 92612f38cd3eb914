"""A model on the meta device gets the same first weights whether it is made whole or a module at a time."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import safetensors.torch
import torch
from torch import nn

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.state.initialization.initial_weights import (
    first_weights,
    first_weights_of,
)
from distroml.runtime.training.state.initialization.weights_file import load_weights
from distroml.runtime.training.state.modules.meta_parameters import is_hollow
from distroml.spec import JobSpec
from tests.runtime.training.strategies.harness import job


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.attention = nn.Embedding(9, 8), nn.MultiheadAttention(8, 2)
        self.first, self.second = nn.Linear(8, 8), nn.Linear(8, 8).requires_grad_(False)
        self.norm, self.head = nn.BatchNorm1d(8), nn.Linear(8, 9)
        self.head.weight = self.tokens.weight
        self.scale = nn.Parameter(torch.tensor(3.0, device="cpu"))
        self.register_buffer("places", torch.arange(4), persistent=False)

    def reset_parameters(self) -> None:
        self.places = torch.arange(4)
        nn.init.constant_(self.head.bias, 0.5)


class OnMeta(FrameworkAdapter):
    def __init__(self, strategy: str, make: Callable[[], nn.Module] = Net, **more: Any) -> None:
        self.spec, self.make = job(strategy, workers=2, **more), make

    def build_model(self, spec: JobSpec) -> nn.Module:
        with torch.device("meta"):
            return self.make()


def test_a_whole_model_is_initialized_as_its_modules_say() -> None:
    model: Any = OnMeta("data_parallel").new_state().model
    assert model.head.weight is model.tokens.weight
    assert not torch.equal(model.first.weight, model.second.weight)
    assert not model.second.weight.requires_grad
    assert not model.attention.out_proj.bias.any()  # by the module around it
    assert model.head.bias.eq(0.5).all()
    assert model.norm.running_var.eq(1).all()
    assert (model.scale.item(), model.places.tolist()) == (3.0, [0, 1, 2, 3])


def test_any_parameter_alone_gets_the_values_that_it_has_in_the_whole() -> None:
    whole, adapter = OnMeta("data_parallel").new_state(), OnMeta("fsdp")
    cut = adapter.new_state()
    assert cut.built == whole.built
    assert all(map(torch.equal, cut.model.buffers(), whole.model.buffers()))
    for name, parameter in reversed(list(cut.model.named_parameters())):
        ((_, values),) = first_weights(adapter, cut.model, [parameter])
        assert torch.equal(values, whole.model.get_parameter(name)), name
        assert is_hollow(parameter) == (name != "scale")


def test_what_a_broken_transfer_leaves_in_placeholders_does_not_stay(tmp_path: Path) -> None:
    saved, file = Net().state_dict(), str(tmp_path / "weights.pt")
    torch.save({name: saved[name] for name in saved if not name.endswith("tracked")}, file)

    def started(garbage: int) -> dict[str, Any]:
        adapter = OnMeta("data_parallel", init_from={"file": file})
        state, first = adapter.new_state(), first_weights_of(adapter)
        assert first.placeholders().keys() == saved.keys() - {"scale", "head.weight"}
        for tensor in first.placeholders().values():
            tensor.fill_(garbage)
        first.load(state, file)
        assert not first.placeholders()
        return state.model.state_dict()

    torch.testing.assert_close(started(7), started(0), rtol=0, atol=0)


def test_a_file_gives_hollow_parameters_their_values(tmp_path: Path) -> None:
    saved, file = Net(), str(tmp_path / "weights.safetensors")
    saved.norm(torch.randn(4, 8))
    safetensors.torch.save_model(saved, file)
    adapter = OnMeta("fsdp", init_from={"file": file})
    model = adapter.new_state().model
    load_weights(model, file)
    values = dict(first_weights(adapter, model))
    assert all(map(torch.equal, [values[one] for one in model.parameters()], saved.parameters()))
    assert all(map(torch.equal, model.buffers(), saved.buffers()))


@pytest.mark.parametrize(
    ("add", "told"),
    [
        (lambda one: setattr(one, "more", nn.Parameter(torch.ones(2))), "init_module"),
        (lambda one: one.register_buffer("more", torch.arange(2)), "init_module"),
        (lambda one: setattr(one, "more", torch.ones(2)), "register_buffer"),
    ],
)
def test_a_tensor_that_nothing_sets_is_named(add: Callable[[nn.Module], None], told: str) -> None:
    def make() -> nn.Module:
        model = Net()
        add(model.first)
        return model

    with pytest.raises(DistroMLError, match=f"'first.more' on the meta device.*{told}"):
        OnMeta("data_parallel", make).new_state()
