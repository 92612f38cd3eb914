"""Adapters as people write them, under ``zero``: the bits of ``data_parallel``, or an error that says what to do."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import nn, optim

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.backends import shared_memory
from distroml.runtime.training.strategies.sharding import reduce_scatter
from tests.runtime.training.strategies.sharding.generations import STEPS, train
from tests.runtime.training.strategies.sharding.wide_kinds import ByLayer, Convolution, Signs, Wide
from tests.runtime.worker import trained_kinds

REFUSED = {"Closure": "LBFGS cannot be sharded", "MasterWeights": "none of the model's parameters"}
NEED_WEIGHTS = {"Rivals", "Averaged", "Critic", "Replaced"}
NEED_GRADIENTS = {
    "SparseEmbedding", "AccumulatesOverSteps", "AccumulatesInStep", "Scaled", "MovesByHand", "JudgeBeside", "Rivals"
}  # fmt: skip
KINDS = [one.__name__ for one in trained_kinds.KINDS if one is not trained_kinds.Compiled]
"""torch.compile does not work in several threads at once."""


def zero(**knobs: Any) -> dict[str, Any]:
    return {"strategy": "zero", **knobs}


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reduce_scatter, "BUCKET_BYTES", 64)


def then(action: Callable[[Any, Any], object]) -> type[Wide]:
    """An adapter that does this with state and dist after the backward pass."""

    class Adapter(Wide):
        def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
            state.optimizer.zero_grad()
            dist.backward(self.loss(self.forward(state.module, batch), batch))
            action(state, dist)

    return Adapter


@pytest.mark.integration
@pytest.mark.parametrize("name", KINDS)
def test_each_kind_of_training_has_the_same_bits_or_is_told_what_to_do(name: str) -> None:
    kind, gathers = getattr(trained_kinds, name), name in NEED_WEIGHTS
    if name == "Averaged":  # it gets the weights when it uses them
        assert train(kind, 2, distributed=zero(copies=1)).digest == train(kind, 2).digest
    elif gathers or name in REFUSED:
        with pytest.raises(DistroMLError, match=REFUSED.get(name, "gather_after_update: true")):
            train(kind, 2, distributed=zero())
    if name in REFUSED:
        return
    knobs = zero(copies=1, gather_after_update=gathers)
    if name in NEED_GRADIENTS:
        with pytest.raises(DistroMLError, match="zero_stage: 1"):
            train(kind, 2, distributed=knobs | {"zero_stage": 2})
    stage = {} if name in NEED_GRADIENTS else {"zero_stage": 2}
    begun = train(kind, 2, steps=7, distributed=knobs | stage)
    assert train(kind, 2, before=begun, distributed=knobs).digest == train(kind, 2).digest


@pytest.mark.integration
@pytest.mark.parametrize("stage", [1, 2])
@pytest.mark.parametrize(
    ("kind", "fields"),
    [
        (Wide, {"hyperparameters": {"optimizer": "sgd", "accumulate": 2}}),
        (Convolution, {"hyperparameters": {"clip_norm": 0.01}}),
        (Convolution, {"precision": "fp16", "hyperparameters": {"clip_norm": 0.01, "lr": 0.1}}),
        (Wide, {"compression": "bf16"}),
        (Wide, {"compression": "fp16"}),
    ],
)
def test_split_parameters_have_the_same_bits_on_any_number_of_ranks(
    kind: Any, fields: dict[str, Any], stage: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    sharded = fields | {"distributed": zero(zero_stage=stage)}
    run = train(kind, 4, steps=2, **sharded)
    assert max(map(len, run.ranks[0].strategy.pieces.cut.values())) >= 3
    monkeypatch.setattr(shared_memory, "_make", lambda token, size_bytes: None)
    run = train(kind, 4, ranks=3, steps=4, before=run, **sharded)
    run = train(kind, 4, ranks=1, steps=5, before=run, **sharded)
    plain = train(kind, 4, ranks=1, steps=5, **fields)
    assert run.digest == plain.digest
    assert run.ranks[0].run.state.loss_scale == plain.ranks[0].run.state.loss_scale


def muon_and_adam(parameters: Any) -> Any:
    some = list(parameters)
    matrices = [one for one in some if one.dim() == 2 and min(one.shape) < 10]
    return [optim.Muon(matrices), optim.Adam(one for one in some if one not in set(matrices))]


@pytest.mark.integration
@pytest.mark.parametrize(
    "make", [Signs, ByLayer, muon_and_adam, optim.Adafactor, optim.Adagrad, optim.NAdam]
)
def test_other_optimizers_go_between_zero_and_data_parallel(make: Any) -> None:
    class Adapter(Wide):
        def build_optimizer(self, spec: Any, model: nn.Module) -> Any:
            return make(model.parameters())

    run = train(Adapter, steps=2, distributed=zero())
    run = train(Adapter, ranks=1, steps=3, before=run)
    run = train(Adapter, ranks=2, steps=5, before=run, distributed=zero(copies=1))
    assert run.digest == train(Adapter, ranks=1, steps=5).digest


def clips_as_in_torch(state: Any, dist: Any) -> None:
    nn.utils.clip_grad_norm_(state.model.parameters(), 0.01)
    state.optimizer.step()


def skips_and_clears(state: Any, dist: Any) -> None:
    if dist.step in (2, 4):
        state.optimizer.zero_grad(set_to_none=dist.step == 2)
    if dist.step == 6:
        state.optimizer.state.clear()
    if dist.step != 8:
        state.optimizer.step(lambda: dist.clip(0.01))
        state.optimizer.zero_grad(set_to_none=False)


def decays_by_hand(state: Any, dist: Any) -> None:
    for parameter in state.model.parameters():
        parameter.data = parameter.data * 0.99
    state.optimizer.step()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("action", "stage"), [(clips_as_in_torch, None), (skips_and_clears, 2), (decays_by_hand, 2)]
)
def test_what_a_step_may_do_after_backward(action: Any, stage: int | None) -> None:
    sharded = train(then(action), distributed=zero(zero_stage=stage))
    assert sharded.digest == train(then(action), ranks=1).digest


@pytest.mark.parametrize(
    ("use", "told"),
    [
        (
            lambda state, view: state.model[0].weight.grad.norm(),
            "gradient of '0.weight'.*dist.clip",
        ),
        (lambda state, view: state.optimizer.state[state.model[0].bias], "part of the optimizer's"),
        (lambda state, view: state.optimizer.state_dict(), "part of the optimizer's"),
    ],
)
def test_a_part_is_never_taken_for_the_whole(use: Any, told: str) -> None:
    def action(state: Any, dist: Any) -> None:
        view = state.model.state_dict()["0.bias"]
        state.optimizer.step()
        use(state, view)

    with pytest.raises(DistroMLError, match=told):
        train(then(action), ranks=1, distributed=zero(zero_stage=2))


@pytest.mark.integration
def test_a_view_that_was_made_before_the_update_has_the_whole_weights_after_it() -> None:
    def action(state: Any, dist: Any) -> None:
        view = state.model.state_dict()["0.bias"]
        state.optimizer.step()
        view.div_(torch._foreach_norm([view])[0])

    sharded = train(then(action), steps=3, distributed=zero(copies=1))
    assert sharded.digest == train(then(action), steps=3).digest


def test_weights_are_refused_to_code_that_was_not_foreseen_to_use_them() -> None:
    def action(state: Any, dist: Any) -> None:
        state.optimizer.step()
        state.optimizer.param_groups[0]["params"][0].data.clamp_(-1, 1)

    with pytest.raises(DistroMLError, match=r"'0.weight' after optimizer.*gather_after_update"):
        train(then(action), ranks=1, distributed=zero())


@pytest.mark.integration
@pytest.mark.parametrize("copies", [1, 2])
def test_a_rank_keeps_its_share_and_buddies_cost_no_bytes(copies: int) -> None:
    ranks = train(Wide, 4, distributed=zero(copies=copies)).ranks
    model_bytes = sum(one.nbytes for one in ranks[0].run.state.model.parameters())
    for rank in ranks:
        slots = [one for some in rank.run.state.optimizer.state.values() for one in some.values()]
        kept_bytes = sum(one.untyped_storage().nbytes() for one in slots)
        assert kept_bytes == pytest.approx(2 * model_bytes * copies / 4, rel=0.1)
        assert rank.sent_bytes / STEPS == pytest.approx(1.5 * model_bytes, rel=0.1)


@pytest.mark.integration
def test_a_hook_of_the_optimizer_never_sees_stale_weights() -> None:
    class Normalized(Wide):
        def build_optimizer(self, spec: Any, model: nn.Module) -> Any:
            def normalize(*_: object) -> None:
                for parameter in model.parameters():
                    parameter.data.div_(parameter.data.norm())

            optimizer = optim.Adam(model.parameters())
            optimizer.register_step_post_hook(normalize)
            return optimizer

    for knobs in (zero(copies=1), zero(gather_after_update=True)):
        gathering = train(Normalized, steps=3, distributed=knobs)
        assert gathering.digest == train(Normalized, ranks=1, steps=3).digest
