"""Layers in slices compute what whole ones do, with bitwise identical on any number of ranks."""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from distroml.errors import DistroMLError
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.adapter.builtin.adapter import BuiltinAdapter
from distroml.runtime.training.adapter.builtin.models import MLP, Transformer
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.state.modules.meta_parameters import hollow
from distroml.runtime.training.strategies.mesh.tensor.layers import TensorAxis
from distroml.runtime.training.strategies.mesh.tensor.sliced import gathered
from tests.runtime.worker.rank_threads import run_ranks

TOKENS = torch.arange(24).view(4, 6) % 11
GATED = {"table": "embedding", "gate": "colwise", "up": "colwise", "down": "rowwise"}


class Planned(FrameworkAdapter):
    def __init__(self, plan: dict[str, str]) -> None:
        self.plan = plan

    def tensor_plan(self, model: nn.Module) -> dict[str, str]:
        return self.plan


class Gated(nn.Module):
    def __init__(self, between: Callable[[Tensor], Tensor], hidden: int = 37) -> None:
        super().__init__()
        self.table, self.between = nn.Embedding(11, 5, padding_idx=4), between
        self.gate, self.up = nn.Linear(5, hidden), nn.Linear(5, hidden, bias=False)
        self.down = nn.Linear(hidden, 5)

    def forward(self, tokens: Tensor) -> Any:
        x = self.table(tokens)
        return self.down(self.between(self.gate(x)) * self.up(x))


class Recomputed(Gated):
    def forward(self, tokens: Tensor) -> Any:
        return checkpoint(super().forward, tokens, use_reentrant=False)


class Doubled(torch.autograd.Function):
    @staticmethod
    def forward(context: Any, x: Tensor) -> Tensor:
        return x.clone() * 2

    @staticmethod
    def backward(context: Any, gradient: Tensor) -> Tensor:
        return gradient * 2


def in_slices(
    adapter: FrameworkAdapter, whole: nn.Module, inputs: Tensor, ranks: Sequence[int]
) -> tuple[list[Tensor], int]:
    """Outputs and gradients, and the bytes that rank 0 sent."""
    gradients = [torch.zeros_like(one) for one in whole.parameters()]

    def work(group: RankGroup) -> tuple[Tensor, int]:
        model = copy.deepcopy(whole)
        axis = TensorAxis(adapter, model, len(ranks))
        mine = [t for t, rank in enumerate(ranks) if rank == group.rank]
        slices: dict[nn.Parameter, dict[int, Any]] = {}
        for one, regions in axis.regions.items():
            slices[one] = {t: one.data[regions[t].index].clone().requires_grad_() for t in mine}
            hollow(one, one.device)
        with axis.computing(group, ranks, slices):
            outputs = gathered(model(inputs))
            outputs.square().sum().backward()
        for one, gradient in zip(model.parameters(), gradients, strict=True):
            if one.grad is not None:
                gradient.copy_(one.grad)
            for t, part in slices.get(one, {}).items():
                gradient[axis.regions[one][t].index] = part.grad
        return outputs.detach(), group.traffic.sent_bytes

    (outputs, sent), *others = run_ranks(max(ranks) + 1, work)
    assert all(torch.equal(outputs, other) for other, _ in others)
    return [outputs, *gradients], sent


CASES: dict[str, Callable[[], tuple[FrameworkAdapter, nn.Module, Tensor]]] = {
    "mlp": lambda: (BuiltinAdapter(), MLP(6, 19, 2, 2), TOKENS.float()),
    "transformer": lambda: (BuiltinAdapter(), Transformer(11, 6, 2, 2, 10, 0.0), TOKENS),
    "gated": lambda: (Planned(GATED), Gated(functional.silu), TOKENS),
    "in place": lambda: (Planned(GATED), Gated(nn.ReLU(inplace=True)), TOKENS),
    "not elementwise": lambda: (Planned(GATED), Gated(nn.LayerNorm(37)), TOKENS),
    "recomputed": lambda: (Planned(GATED), Recomputed(functional.gelu), TOKENS),
    "own function": lambda: (
        Planned(GATED | {"gate": "colwise_gather"}),
        Gated(Doubled.apply),
        TOKENS,
    ),
}


@pytest.mark.integration
@pytest.mark.parametrize("case", CASES)
def test_slices_compute_the_model_with_the_same_bits_on_any_ranks(case: str) -> None:
    torch.manual_seed(0)
    adapter, model, inputs = CASES[case]()
    found, _ = in_slices(adapter, model, inputs, [0, 1, 2])
    for ranks in ([1, 0, 1], [0, 0, 0]):
        assert all(map(torch.equal, in_slices(adapter, model, inputs, ranks)[0], found))
    outputs = model(inputs)
    outputs.square().sum().backward()
    expected = [outputs, *(one.grad for one in model.parameters())]
    torch.testing.assert_close(found, expected, rtol=1e-4, atol=1e-4)


def test_activations_between_a_pair_of_layers_are_not_sent() -> None:
    between = nn.Sequential(nn.GELU(), nn.Dropout(0.0))
    narrow, wide = (
        in_slices(Planned(GATED), Gated(between, hidden), TOKENS, [0, 1])[1] for hidden in (8, 800)
    )
    assert narrow == wide > 0


def test_a_function_that_would_lose_the_gradients_of_slices_is_refused() -> None:
    with pytest.raises(DistroMLError, match="colwise_gather"):
        in_slices(Planned(GATED), Gated(Doubled.apply), TOKENS, [0, 0])


def test_a_token_outside_of_all_slices_is_an_error() -> None:
    with pytest.raises(IndexError, match="11 rows"):
        in_slices(Planned(GATED), Gated(torch.tanh), TOKENS + 1, [0, 0])


@pytest.mark.parametrize(
    ("plan", "told"),
    [
        ({}, "must return the layers to shard.*tokens, positions"),
        ({"blocks.*.up": "colwise"}, "which the model does not have"),
        ({"head": "columns"}, "'columns'; use colwise"),
        ({"norm": "rowwise"}, "not for this LayerNorm"),
        ({"head": "colwise"}, "'tokens' and 'head' in different ways"),
        ({"blocks.*.qkv": "colwise", "blocks.0.qkv": "rowwise"}, "two styles"),
        ({"positions": "embedding"}, "too small for 4 slices"),
    ],
)
def test_a_plan_that_does_not_fit_is_refused(plan: dict[str, str], told: str) -> None:
    with pytest.raises(DistroMLError, match=told):
        TensorAxis(Planned(plan), Transformer(11, 3, 1, 2, 8, 0.0), 4)
