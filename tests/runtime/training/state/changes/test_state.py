"""State beside the weights is that of a plain loop, however a batch is cut, and has the same bits after a resume."""

from __future__ import annotations

from functools import partial
from types import SimpleNamespace
from typing import Any, cast

import pytest
import torch
from torch import Tensor, nn

from distroml.errors import DistroMLError
from distroml.runtime.training.state import guesses
from distroml.runtime.training.step.undo.step_start import StepStart
from tests.runtime.training.state.changes import kinds
from tests.runtime.training.strategies.sharding.generations import train

STEPS = 4
RIGHT = [
    ("data_parallel", "WithCounts"),
    ("data_parallel", "WithPlain"),
    ("data_parallel", "WithCached"),
    ("data_parallel", "Annealed"),
    ("data_parallel", "Shadowed"),
    ("zero", "AveragedByTorch"),
    ("fsdp", "AverageFirst"),
    ("fsdp", "AverageLast"),
    ("fsdp", "Clamped"),
    ("pipeline", "Everything"),
]


def plain_loop(kind: Any, steps: int = STEPS) -> dict[str, Tensor]:
    adapter = kind()
    model = adapter.build_model(None)
    state = SimpleNamespace(
        model=model, module=model, optimizer=adapter.build_optimizer(None, model)
    )
    for _ in range(steps):
        adapter.train_step(state, kinds.points()[:], SimpleNamespace(backward=Tensor.backward))
    return {f"model.{name}": one for name, one in model.state_dict().items()}


def assert_as_plain(kind: Any, tensors: dict[str, Tensor]) -> None:
    expected = plain_loop(kind)
    torch.testing.assert_close(
        {name: tensors[name] for name in expected}, expected, rtol=1e-4, atol=1e-5
    )


@pytest.mark.integration
@pytest.mark.parametrize(("strategy", "name"), RIGHT)
def test_state_matches_a_plain_loop_and_resumes_exactly_on_fewer_ranks(
    name: str, strategy: str
) -> None:
    kind = getattr(kinds, name)
    fields: dict[str, Any] = {
        "distributed": {"strategy": strategy},
        "hyperparameters": {"accumulate": 2},
    }
    whole = train(kind, 2, steps=STEPS, **fields)
    assert_as_plain(kind, whole.state.tensors)
    begun = train(kind, 2, steps=2, ranks=1, **fields)
    assert train(kind, 2, steps=STEPS, before=begun, **fields).digest == whole.digest


@pytest.mark.integration
@pytest.mark.parametrize("name", ["WithCounts", "WithPlain"])
def test_the_parts_of_a_single_worker_are_merged(name: str) -> None:
    kind = getattr(kinds, name)
    assert_as_plain(
        kind, train(kind, 1, steps=STEPS, hyperparameters={"accumulate": 5}).state.tensors
    )


class Queue(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("at", torch.tensor(0))

    def forward(self, inputs: Tensor) -> Tensor:
        self.at = (self.at + len(inputs)) % 100
        return inputs


class Remembers(nn.Module):
    before: Any = None

    def forward(self, inputs: Tensor) -> Tensor:
        outputs = inputs if self.before is None else inputs + self.before
        self.before = inputs.detach()
        return outputs


class Adds(nn.Module):
    """Nothing shows whether the addend is a sum or a mean."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("total", torch.zeros(8))

    def forward(self, inputs: Tensor) -> Tensor:
        self.total += torch.einsum("bc->c", inputs.detach())
        return inputs


class Steered(kinds.Base):
    level = 1.0

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        loss = self.loss(state.module(batch[0]), batch)
        dist.backward(loss / self.level)
        state.optimizer.step()
        self.level = 0.9 * self.level + 0.1 * loss.item()


WITHOUT_RULE = [
    (kinds.with_layer(Queue), "1.at", "once"),
    (kinds.with_layer(Remembers), "1.before", "local"),
    (kinds.with_layer(Adds), "1.total", "mean"),
    (Steered, "self.level", "local"),
]


@pytest.mark.integration
@pytest.mark.usefixtures("warning_job")
@pytest.mark.parametrize(("kind", "path", "rule"), WITHOUT_RULE)
def test_what_no_rule_covers_gets_one_warning_whose_declaration_keeps_the_result(
    kind: Any, path: str, rule: str, capfd: pytest.CaptureFixture[str]
) -> None:
    warned = train(kind, 2, steps=3).state.tensors
    (warning,) = [one for one in capfd.readouterr().out.splitlines() if "warning" in one]
    assert f'state_rules = {{"{path}": "{rule}"}}' in warning
    guesses.begin_job(is_strict=True)
    declared = train(type("Declared", (kind,), {"state_rules": {path: rule}}), 2, steps=3)
    assert all(
        one.equal(declared.state.tensors[name])
        for name, one in warned.items()
        if name.startswith("model.")
    )


@pytest.mark.integration
@pytest.mark.usefixtures("strict_job")
@pytest.mark.parametrize(("kind", "path", "rule"), WITHOUT_RULE)
def test_strict_job_fails_for_state_without_a_rule(kind: Any, path: str, rule: str) -> None:
    with pytest.raises(DistroMLError, match=f"'{path}'.*sets strict.*{rule}"):
        train(kind, 2, steps=2)


@pytest.mark.integration
@pytest.mark.usefixtures("second_arithmetic", "warning_job")
@pytest.mark.parametrize(("kind", "path"), [one[:2] for one in WITHOUT_RULE])
def test_a_job_from_before_an_upgrade_goes_on_with_a_warning(
    kind: Any, path: str, capfd: pytest.CaptureFixture[str]
) -> None:
    train(kind, 2, steps=3)
    assert f'state_rules = {{"{path}"' in capfd.readouterr().out


@pytest.mark.parametrize(
    ("kind", "told"),
    [
        (kinds.with_layer(Adds, **{"1.total": "all"}), "'1.total' the rule 'all'; choose one of"),
        (kinds.with_layer(Adds, **{"2.total": "sum"}), "names '2.total', which is not a buffer"),
        (kinds.with_layer(Adds, **{"1.total": "local"}), "persistent=False"),
        (kinds.with_layer(Remembers, **{"1.before": "sum"}), "needs a tensor or a number"),
    ],
)
def test_a_declaration_that_cannot_be_followed_is_refused(kind: Any, told: str) -> None:
    with pytest.raises(DistroMLError, match=told):
        train(kind, 2, steps=2)


@pytest.mark.integration
def test_a_declared_rule_is_followed() -> None:
    kind = kinds.with_layer(Adds, **{"*.total": "sum"})
    assert_as_plain(kind, train(kind, steps=STEPS).state.tensors)
    train(kinds.with_layer(Remembers, **{"1.before": "local"}), 2, steps=2)


def test_a_single_worker_saves_what_several_could_not_merge() -> None:
    kind = kinds.with_layer(Remembers)
    assert_as_plain(kind, train(kind, 1, steps=STEPS, before=train(kind, 1, steps=2)).state.tensors)


@pytest.mark.usefixtures("first_arithmetic")
def test_a_job_from_before_an_upgrade_keeps_the_first_shard_s_counts() -> None:
    trained = train(kinds.WithCounts, steps=1)
    assert trained.state.tensors["model.1.rows"] == len(kinds.points()) // 3
    assert "attributes" not in train(kinds.WithPlain, steps=1).state.values


@pytest.mark.usefixtures("warning_job")
def test_a_new_worker_warns_of_a_teacher_that_only_the_others_have(
    capfd: pytest.CaptureFixture[str],
) -> None:
    begun = train(kinds.TaughtLater, 2, steps=2)
    train(kinds.TaughtLater, 2, steps=3, before=begun)
    assert "use self.teacher and creates it only afterwards" in "".join(capfd.readouterr())


@pytest.mark.integration
def test_an_evaluation_counts_nothing() -> None:
    class Evaluated(kinds.WithPlain):  # type: ignore[misc, valid-type]
        def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
            for _ in range(dist.rank + 1):
                state.model(kinds.points()[:][0])
            return {}

    assert_as_plain(
        Evaluated, train(Evaluated, steps=STEPS, evaluate_every_n_steps=1).state.tensors
    )


@pytest.mark.usefixtures("warning_job")
def test_what_is_assumed_of_code_that_cannot_be_read_is_said(
    capfd: pytest.CaptureFixture[str],
) -> None:
    class Unread(Queue):
        forward = eval("lambda self, inputs: inputs + 0 * self.at.add_(1)")

    assert train(kinds.with_layer(Unread), 2, steps=2).state.tensors["model.1.at"] == 2
    assert "changed it identically, so the change counts once" in capfd.readouterr().out


def test_a_model_that_a_step_does_not_change_is_not_copied() -> None:
    adapter = kinds.Taught()
    state = adapter.new_state()
    weight = adapter.teacher[0].weight
    address, before = weight.const_data_ptr(), weight.clone()
    start = StepStart(state, state.model.modules())
    adapter.teacher(kinds.points()[:][0])
    start.restore(state)
    assert weight.const_data_ptr() == address
    weight.data.zero_()
    start.restore(state)
    assert weight.equal(before)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("strategy", "knob"),
    [("local_sgd", "sync_every_n_steps"), ("parameter_server", "max_staleness")],
)
def test_workers_that_count_by_themselves_lose_no_sample(strategy: str, knob: str) -> None:
    fields: dict[str, Any] = {"distributed": {"strategy": strategy, knob: 2}}
    begun = train(kinds.WithCounts, 2, steps=2, **fields)
    tensors = train(kinds.WithCounts, 2, steps=STEPS, before=begun, **fields).state.tensors
    assert tensors["model.1.rows"] == tensors["model.1.load"].sum() == STEPS * len(kinds.points())
    assert tensors["model.1.calls"] == STEPS


@pytest.mark.integration
@pytest.mark.parametrize("first", [1.0, torch.ones(())])
def test_what_changes_where_no_code_shows_it_is_saved(first: Any) -> None:
    class Hidden(kinds.Base):
        def __init__(self) -> None:
            self.weight = first * 1

        def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
            state.optimizer.zero_grad()
            dist.backward(self.weight * self.loss(state.module(batch[0]), batch))
            state.optimizer.step()
            vars(self).update(weight=self.weight / 2)

    begun = train(Hidden, 2, steps=2)
    assert_as_plain(Hidden, train(Hidden, 2, steps=STEPS, before=begun).state.tensors)


def test_a_hook_of_the_optimizer_is_read_with_the_layer_that_it_was_made_for() -> None:
    class Hooked(kinds.Base):
        def build_optimizer(self, spec: Any, model: Any) -> Any:
            optimizer = super().build_optimizer(spec, model)
            model[2].offset = torch.zeros(8)
            optimizer.register_step_post_hook(lambda *_, one=model[2]: one.offset.add_(1))
            return optimizer

    assert train(Hooked, 2, steps=2).state.tensors["values/attributes/2.offset"].eq(2).all()


@pytest.mark.usefixtures("warning_job")
def test_a_single_worker_is_told_what_depends_on_its_parts(
    capfd: pytest.CaptureFixture[str],
) -> None:
    train(kinds.with_layer(Queue), 1, steps=2, hyperparameters={"accumulate": 2})
    assert capfd.readouterr().out.count("It is updated for each part of a batch") == 1


class Tallies(kinds.Base):
    samples = 0

    def train_step(self, state: Any, batch: Any, dist: Any) -> Any:
        self.samples += len(batch[0])
        return super().train_step(state, batch, dist)


class AddsUpItself(Tallies):
    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        return {"samples": sum(row[0] for row in dist.all_gather([self.samples]))}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "strategy", "samples"),
    [
        (Tallies, "data_parallel", 48),
        (Tallies, "pipeline", 48),
        (AddsUpItself, "data_parallel", 24),
    ],
)
def test_a_figure_for_the_log_adds_up_unless_the_adapter_does_that(
    kind: Any, strategy: str, samples: int
) -> None:
    trained = train(kind, 2, steps=2, distributed={"strategy": strategy})
    assert {cast(Any, one.adapter).samples for one in trained.ranks} == {samples}


def test_a_stage_that_gives_a_parameter_other_data_is_refused() -> None:
    class Momentum(nn.Linear):
        def forward(self, inputs: Tensor) -> Tensor:
            self.bias.data = 0.7 * self.bias.data
            return super().forward(inputs)

    kind = kinds.with_layer(partial(Momentum, 8, 8))
    with pytest.raises(DistroMLError, match=r"'1\.bias' was changed before dist\.backward"):
        train(kind, 2, ranks=1, steps=1, distributed={"strategy": "pipeline"})
