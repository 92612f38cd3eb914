"""Code that inspects a layer finds it as it was written, also where a strategy has replaced its ``forward``."""

from __future__ import annotations

import inspect
from typing import Any

import pytest
from torch import Tensor, nn

from tests.runtime.training.strategies.sharding.generations import train
from tests.runtime.training.strategies.sharding.own_optimizers import Descent, job_with


class Marked(nn.Parameter):
    pass


def description(module: nn.Module) -> object:
    forward: Any = module.forward
    return (
        (inspect.signature(forward), inspect.getfullargspec(forward), forward.__code__),
        (forward.__name__, forward.__doc__, getattr(forward, "mark", None)),
        (forward.__func__ is type(module).forward, forward.__self__ is module),
        [isinstance(one, Marked) for one in module.parameters()],
    )


class Inspecting(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.layers = nn.ModuleList([nn.Linear(6, 8), nn.Linear(8, 3)])
        self.layers[0].weight = Marked(self.layers[0].weight.data)
        self.expected = [description(one) for one in (self, *self.layers)]

    def forward(self, inputs: Tensor, scale: float = 1.0) -> Any:
        """Passes arguments by name."""
        assert [description(one) for one in (self, *self.layers)] == self.expected
        return self.layers[1](input=self.layers[0](input=inputs).tanh()) * scale

    forward.mark = "mine"  # type: ignore[attr-defined]


@pytest.mark.integration
@pytest.mark.parametrize("strategy", ["fsdp", "tensor"])
def test_signatures_attributes_and_classes_stay(strategy: str) -> None:
    kind = job_with(
        Descent,
        build_model=lambda self, spec: Inspecting(),
        tensor_plan=lambda self, model: {"layers.0": "colwise", "layers.1": "rowwise"},
    )
    (rank,) = train(kind, 2, ranks=1, steps=2, distributed={"strategy": strategy}).ranks
    assert not any("forward" in vars(one) for one in rank.run.state.model.modules())
