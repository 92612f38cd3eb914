"""Mixed precision under ``fsdp``: autocast's copies go with their unit, and ``param_dtype`` gathers rounded weights."""

from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from distroml.errors import InvalidSpec
from distroml.model import levels
from distroml.runtime.training.strategies.fsdp import casts
from tests.runtime.training.strategies.sharding.generations import train
from tests.runtime.training.strategies.sharding.wide_kinds import Wide
from tests.runtime.worker.loops import spec_of

BF16: dict[str, Any] = {"steps": 2, "precision": "bf16", "hyperparameters": {"accumulate": 2}}


@pytest.fixture(autouse=True)
def small_casts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(casts, "MIN_ELEMENTS", 1)


class Layers(Wide):
    def build_model(self, spec: Any) -> nn.Module:
        return nn.Sequential(*(nn.Linear(6, 6) for _ in range(4)), nn.Linear(6, 3))


class Reusing(Layers):
    """Uses weights twice, in a checkpoint, outside of their unit, and after the backward pass."""

    def forward(self, module: Any, batch: Any) -> Tensor:
        first, twice, recomputed, borrowed, head = module
        x = twice(twice(first(batch[0])).tanh())
        x = checkpoint(recomputed, x, use_reentrant=False)
        return head(functional.linear(borrowed(x), borrowed.weight))

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.optimizer.zero_grad()
        dist.backward(self.loss(self.forward(state.model, batch), batch))
        assert state.model(batch[0]).isfinite().all()
        state.optimizer.step()
        return state, {"after": state.model(batch[0]).mean()}


class Selective(Layers):
    """Recomputes several units in one checkpoint, which follows their operators."""

    def forward(self, module: Any, batch: Any) -> Tensor:
        contexts = partial(create_selective_checkpoint_contexts, [torch.ops.aten.addmm.default])
        return checkpoint(module, batch[0], use_reentrant=False, context_fn=contexts)


class Irregular(Layers):
    """Has layers that are unfrozen later, used in some micro-batches, or never: pytorch/pytorch#186998 and #196996."""

    def forward(self, module: Any, batch: Any) -> Tensor:
        first, unfrozen, sometimes, _never, head = module
        x = checkpoint(unfrozen, first(batch[0]), use_reentrant=True)
        return head(sometimes(x) if torch.rand(()) < 0.5 else x)

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        state.model[1].requires_grad_(state.step > 0)
        return super().train_step(state, batch, dist)


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Reusing, Selective, Irregular])
def test_freed_copies_change_no_bit(kind: Any) -> None:
    sharded = train(kind, 2, ranks=1, distributed={"strategy": "fsdp"}, **BF16)
    assert sharded.digest == train(kind, 2, ranks=1, **BF16).digest


@pytest.mark.integration
def test_autograd_keeps_no_copy_between_the_passes() -> None:
    class Looking(Layers):
        def loss(self, outputs: Any, batch: Any) -> Tensor:
            if outputs.requires_grad:
                saved = outputs.grad_fn._saved_mat2
                seen.add((saved.dtype, saved.untyped_storage().nbytes()))
            return super().loss(outputs, batch)

    seen: set[tuple[torch.dtype, int]] = set()
    train(Looking, 1, distributed={"strategy": "fsdp"}, **BF16)
    assert seen == {(torch.bfloat16, 0)}


@pytest.mark.integration
@pytest.mark.parametrize("kind", [Reusing, Irregular])
def test_param_dtype_rounds_linear_layers_as_autocast_does(kind: Any) -> None:
    sharded = train(kind, 2, ranks=1, distributed={"strategy": "fsdp"}, param_dtype="bf16", **BF16)
    assert sharded.digest == train(kind, 2, ranks=1, **BF16).digest


@pytest.mark.parametrize(
    ("strategy", "told"), [("fsdp", "differs from precision"), ("zero", "has no effect")]
)
def test_param_dtype_is_refused_where_it_cannot_work(strategy: str, told: str) -> None:
    with pytest.raises(InvalidSpec, match=told):
        spec_of(distributed={"strategy": strategy}, param_dtype="bf16")


def test_nodes_of_an_earlier_release_get_no_option_that_they_would_ignore() -> None:
    rounded = spec_of(precision="bf16", param_dtype="bf16", distributed={"strategy": "fsdp"})
    assert levels.beyond(16, rounded) == "param_dtype"
    fast = spec_of(distributed={"strategy": "fsdp", "reduction": "fast"})
    assert levels.beyond(16, fast) == "distributed.reduction"
