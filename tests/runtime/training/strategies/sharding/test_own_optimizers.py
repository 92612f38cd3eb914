"""The user's own optimizers under the strategies that shard their state: the weights of a plain loop, or a refusal."""

from __future__ import annotations

import inspect
from functools import partial
from typing import Any

import pytest
import torch
from torch import Tensor, nn, optim

from distroml.errors import DistroMLError
from distroml.runtime.training.strategies.sharding.cutting import Cut, balanced, split_rows
from distroml.runtime.training.strategies.sharding.optimizers.kinds import (
    ELEMENTWISE,
    UpdatesBy,
    updates_by,
)
from distroml.runtime.training.strategies.sharding.pieces import Pieces
from tests.runtime.training.strategies.sharding import own_optimizers as own
from tests.runtime.training.strategies.sharding.generations import Trained, train
from tests.runtime.training.strategies.sharding.own_optimizers import job_with

STEPS = 4
STRATEGIES: dict[str, dict[str, Any]] = {
    "zero": {"strategy": "zero", "copies": 1},
    "fsdp": {"strategy": "fsdp", "copies": 1},
    "pipeline": {"strategy": "pipeline", "copies": 1},
    "tensor": {"strategy": "tensor"},
    "servers": {"strategy": "parameter_server", "servers": 2, "copies": 1, "max_staleness": 0},
}


def check_as_plain(kind: Any, trained: Trained, clip_norm: float | None = None) -> None:
    adapter = kind()
    model = adapter.build_model(None)
    optimizer, batch = adapter.build_optimizer(None, model), adapter.build_dataset(None)[:]
    for _ in range(trained.step):
        optimizer.zero_grad()
        adapter.loss(adapter.forward(model, batch), batch).backward()
        if clip_norm:
            nn.utils.clip_grad_norm_(model.parameters(), clip_norm)
        optimizer.step()
    for name, expected in model.state_dict().items():
        torch.testing.assert_close(trained.state.tensors[f"model.{name}"], expected)


@pytest.mark.integration
@pytest.mark.parametrize("strategy", STRATEGIES)
@pytest.mark.parametrize("make", [own.Knowing, own.Careless, own.Lookahead, own.LookaheadWithState])
def test_custom_optimizer_matches_a_plain_loop_and_resumes_on_fewer_ranks(
    make: Any, strategy: str
) -> None:
    kind = job_with(make)
    run = partial(
        train, kind, 2, distributed=STRATEGIES[strategy], hyperparameters={"clip_norm": 0.3}
    )
    resumed = run(ranks=1, steps=STEPS, before=run(steps=2))
    check_as_plain(kind, resumed, clip_norm=0.3)
    assert resumed.digest == run(steps=STEPS).digest


@pytest.mark.frameworks
@pytest.mark.parametrize("strategy", ["fsdp", "servers"])
@pytest.mark.parametrize(
    "kind", [job_with(own.Trusting), job_with(own.Stacking), job_with(own.Counting), own.Relative]
)
def test_custom_optimizer_may_inspect_and_count_whole_parameters(kind: Any, strategy: str) -> None:
    run = partial(train, kind, 2, distributed=STRATEGIES[strategy])
    check_as_plain(kind, run(steps=STEPS, before=run(steps=2)))


@pytest.mark.integration
def test_what_it_keeps_in_attributes_is_not_disturbed() -> None:
    kind = job_with(own.WithMasters)
    check_as_plain(kind, train(kind, 2, steps=STEPS, distributed=STRATEGIES["zero"]))


@pytest.mark.integration
def test_a_wrapper_goes_between_zero_and_data_parallel() -> None:
    run = train(own.Wrapping, 2, steps=2, distributed=STRATEGIES["zero"])
    run = train(own.Wrapping, 2, steps=3, before=run)
    run = train(own.Wrapping, 2, steps=5, before=run, distributed=STRATEGIES["zero"])
    assert run.digest == train(own.Wrapping, 2, steps=5).digest
    kind = job_with(own.LookaheadWithState)
    with pytest.raises(DistroMLError, match="in the form of its own state_dict"):
        train(kind, 2, before=train(kind, 2, steps=1), distributed=STRATEGIES["zero"])
    with pytest.raises(DistroMLError, match="its load_state_dict expects another format"):
        train(kind, 2, before=train(kind, 2, steps=1, distributed=STRATEGIES["zero"]))


@pytest.mark.integration
@pytest.mark.parametrize(
    ("make", "strategy", "told"),
    [
        (
            own.UnitRows,
            "tensor",
            "UnitRows.*applies norm to '2.weight'.*distroml_updates_by = 'element'",
        ),
        (own.Averaging, "tensor", "Averaging.*its step fails on slices such as that of '2.weight'"),
        (optim.Adafactor, "tensor", "Adafactor needs whole parameters, and '2.weight' is split"),
        (
            own.late(own.Clipping),
            "pipeline",
            "Clipping.*depends on.*distroml_updates_by = 'parameter'",
        ),
        (own.Adapting, "servers", "Adapting.*depends on the others"),
    ],
)
def test_what_needs_more_than_a_worker_has_is_refused(make: Any, strategy: str, told: str) -> None:
    with pytest.raises(DistroMLError, match=told):
        train(
            job_with(make),
            2,
            ranks=2 if strategy == "pipeline" else 1,
            distributed=STRATEGIES[strategy],
        )


def test_workers_that_hold_all_parameters_may_look_across_them() -> None:
    kind = job_with(own.Clipping)
    check_as_plain(kind, train(kind, 2, steps=STEPS, distributed={"strategy": "fsdp"}))


@pytest.mark.integration
def test_rows_can_be_declared() -> None:
    declared = type("Declared", (own.UnitRows,), {"distroml_updates_by": "row"})
    kind = job_with(declared, tensor_plan=lambda self, model: {"2": "colwise"})
    check_as_plain(kind, train(kind, 2, steps=2, distributed=STRATEGIES["tensor"]))
    with pytest.raises(DistroMLError, match=r"needs whole rows, and '4\.weight' is split"):
        train(job_with(declared), 2, distributed=STRATEGIES["tensor"])


def test_a_declaration_holds_for_the_step_that_it_was_made_for() -> None:
    class Declared(own.Descent):
        distroml_updates_by = "element"

    class Inheriting(Declared):
        pass

    class Overriding(Declared):
        def step(self, closure: Any = None) -> None:
            super().step()

    made = [kind([torch.zeros(1)]) for kind in (Declared, Inheriting, Overriding)]
    assert list(map(updates_by, made)) == [UpdatesBy.ELEMENT, UpdatesBy.ELEMENT, None]
    made[2].distroml_updates_by = "rows"
    with pytest.raises(
        DistroMLError, match=r"Overriding is 'rows'\. Make it one of 'element', 'row'"
    ):
        updates_by(made[2])


@pytest.mark.integration
@pytest.mark.parametrize("distributed", [{}, STRATEGIES["zero"], STRATEGIES["servers"]])
def test_fused_sgd_takes_a_layer_that_is_unfrozen_later(distributed: dict[str, Any]) -> None:
    def train_step(self: Any, state: Any, batch: Any, dist: Any) -> Any:
        state.model[0].requires_grad_(dist.step >= 2)
        return own.Job.train_step(self, state, batch, dist)

    def trained(**options: Any) -> dict[str, Tensor]:
        make = partial(optim.SGD, lr=0.1, momentum=0.5, **options)
        kind = job_with(make, train_step=train_step)
        return train(kind, 2, steps=STEPS, distributed=distributed).state.tensors

    torch.testing.assert_close(trained(fused=True), trained())


def test_under_zero_a_hook_before_the_step_gets_whole_gradients() -> None:
    def make(parameters: list[Tensor]) -> Any:
        def clip(*_: object) -> None:
            nn.utils.clip_grad_norm_(parameters, 0.1)

        optimizer = optim.SGD(parameters, lr=0.1)
        optimizer.register_step_pre_hook(clip)
        return optimizer

    kind = job_with(make)
    check_as_plain(kind, train(kind, 2, steps=2, distributed=STRATEGIES["zero"]))


def test_a_hook_on_a_parameter_server_never_sees_stale_weights() -> None:
    def make(parameters: list[Tensor]) -> Any:
        optimizer = optim.SGD(parameters)
        optimizer.register_step_post_hook(lambda *_: parameters[0].data.clamp_(-0.1, 0.1))
        return optimizer

    with pytest.raises(
        DistroMLError, match=r"a hook of the optimizer uses the parameter '0\.weight'"
    ):
        train(job_with(make), 2, ranks=1, distributed=STRATEGIES["servers"])


def test_a_job_of_the_first_arithmetic_goes_on_as_it_began(first_arithmetic: None) -> None:
    class Exempting(own.Descent):
        def __init__(self, parameters: Any) -> None:
            super().__init__(parameters)
            self.own = set(parameters)

        def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
            return momentum * (parameter not in self.own)

    check_as_plain(
        job_with(own.Descent),
        train(job_with(Exempting), 2, steps=2, distributed=STRATEGIES["zero"]),
    )


# --- one rank by itself, in the main thread --------------------------------------------------------------------


class Holder:
    """Has the first of two pieces of a layer: its weight, or the first rows of both parameters."""

    def __init__(self, make: Any, *, sliced: bool = False) -> None:
        torch.manual_seed(0)
        self.model = nn.Linear(64, 128)
        self.optimizer = make(list(self.model.parameters()))
        cut: Cut = balanced(dict(self.model.named_parameters()), 2, ["weight"])
        if sliced:
            cut = {name: dict(enumerate(split_rows(*one.values(), 2))) for name, one in cut.items()}
        self.pieces = Pieces(
            self.model, {"": self.optimizer}, cut, torch.device("cpu"), in_model=True
        )
        self.pieces.take({0: self.pieces.initial(0)})

    def step(self, times: int = own.WARM_UP + 1) -> None:
        for _ in range(times):
            for parameter in self.model.parameters():
                parameter.grad = parameter.detach().sin()
            self.optimizer.step()


@pytest.mark.parametrize(
    ("make", "told"),
    [
        (own.late(own.Clipping), "its update of 'weight' depends on 'bias'"),
        (own.late(own.Comparing), "its update of 'weight' depends on 'bias'"),
        (own.ClipsInPython, "reads numbers from 'bias' before it updates 'weight'"),
        (own.late(own.Adapting), "changes its own 'seen'"),
        (own.late(own.Noisy), r"draws random numbers \(randn_like\)"),
        (own.late(own.Dropping), r"draws random numbers \(random or numpy"),
        (own.Averaging, r"elsewhere than in self\.state\[parameter\]"),
        (own.SavesOutside, r"elsewhere than in self\.state\[parameter\]"),
    ],
)
def test_a_single_parameter_shows_that_an_optimizer_needs_more(
    make: Any, told: str, strict_job: None
) -> None:
    holder = Holder(make)
    with pytest.raises(DistroMLError, match=told):
        holder.step()
    assert holder.model.bias.abs().max() <= 1 / 8, "the model has its own memory again"


@pytest.mark.integration
@pytest.mark.parametrize("make", [own.ClipsInPython, own.Averaging])
def test_what_may_only_be_for_a_log_gets_a_warning(
    make: Any, warning_job: None, capfd: Any
) -> None:
    kind = job_with(make)
    check_as_plain(kind, train(kind, 2, steps=STEPS, distributed=STRATEGIES["zero"]))
    assert "distroml_updates_by = 'parameter'" in "".join(capfd.readouterr())


def test_clipping_in_python_is_refused_even_if_only_large_gradients_show_it() -> None:
    class ClipsLarge(own.ClipsInPython):
        def change(self, place: int, parameter: Tensor, momentum: Tensor) -> Tensor:
            return momentum / max(1.0, sum(self.norms) / 500)

    with pytest.raises(DistroMLError, match="depends on the others"):
        Holder(ClipsLarge).step()


def test_state_that_no_piece_has_fails_a_recovery_and_not_the_steps() -> None:
    holder = Holder(own.KeepsOutside)
    holder.step()
    with pytest.raises(DistroMLError, match="computed from 'weight' elsewhere"):
        holder.pieces.take(holder.pieces.give())


@pytest.mark.parametrize("kind", ELEMENTWISE)
def test_a_subclass_of_an_elementwise_optimizer_may_update_slices(kind: Any) -> None:
    subclass = type("Subclass", (kind,), {})
    choices = {"foreach", "fused"}.intersection(inspect.signature(kind).parameters)
    for options in ({}, *({one: True} for one in choices)):
        holders = [Holder(partial(one, **options), sliced=True) for one in (kind, subclass)]
        for holder in holders:
            holder.step()
        assert holders[0].model.weight.equal(holders[1].model.weight)


@pytest.mark.parametrize("make", [optim.SGD, own.Descent])
def test_hooks_see_the_model_whenever_they_were_registered(make: Any) -> None:
    holder, seen = Holder(make, sliced=True), []

    def look(optimizer: Any, *_: object) -> None:
        seen.append([(id(one), len(one)) for one in optimizer.param_groups[0]["params"]])

    holder.optimizer.register_step_pre_hook(look)
    holder.optimizer.register_step_post_hook(look)

    holder.step(1)
    assert seen == [[(id(one), 128) for one in holder.model.parameters()]] * 2
