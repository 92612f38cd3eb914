"""A learning-rate scheduler is moved by the runtime or by the user's code, never by both."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.optim import lr_scheduler

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.loop import lr_scheduling
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.spec import JobSpec
from tests.runtime.worker.loops import Plain, Step, ranks_of, same_weights, train

STEPS = 6


class Halves(Plain):
    """Leaves it to the runtime."""

    def build_scheduler(self, spec: JobSpec, optimizer: torch.optim.Optimizer) -> Any:
        return lr_scheduler.ExponentialLR(optimizer, 0.5)


class EachStep(Halves):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, _ = super().train_step(state, batch, dist)
        state.scheduler.step()  # type: ignore[union-attr]
        return state, {}


class EachStepByAnotherName(Halves):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, _ = super().train_step(state, batch, dist)
        schedule = state.scheduler
        schedule.step()  # type: ignore[union-attr]
        return state, {}


class EverySecondStep(Halves):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, _ = super().train_step(state, batch, dist)
        if dist.step % 2:
            state.scheduler.step()  # type: ignore[union-attr]
        return state, {}


class EachEpoch(Halves):
    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        state.scheduler.step()  # type: ignore[union-attr]
        return {}


RATES = {
    Halves: [1, 2, 4, 8, 16, 32],
    EachStep: [1, 2, 4, 8, 16, 32],
    EachStepByAnotherName: [1, 2, 4, 8, 16, 32],
    EverySecondStep: [1, 1, 2, 2, 4, 4],
    EachEpoch: [1, 1, 1, 1, 1, 2],
}


@pytest.mark.integration
@pytest.mark.parametrize("adapter", RATES)
def test_each_step_has_the_rate_that_the_script_means(adapter: type[Plain]) -> None:
    ranks = ranks_of(adapter, 2)
    train(ranks, STEPS)
    assert ranks[0].link.series("lr") == {
        step: 0.1 / part for step, part in enumerate(RATES[adapter], 1)
    }


def test_adapter_stepped_scheduler_keeps_its_rates_after_a_resume() -> None:
    (first,), (second,) = ranks_of(EachStepByAnotherName), ranks_of(EachStepByAnotherName)
    train([first], 3)
    first.copy_to(second)
    train([second], STEPS)
    assert second.link.series("lr") == {4: 0.1 / 8, 5: 0.1 / 16, 6: 0.1 / 32}


def test_an_own_scheduler_of_another_kind_is_told_apart_within_an_expression() -> None:
    class Diffusion:
        def denoise(self, sample: Any) -> Any:
            return sample + self.scheduler.step()  # Python 3.13 loads both variables at once

    assert not lr_scheduling.calls_step(Diffusion(), object())


class Late(Halves):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, _ = super().train_step(state, batch, dist)
        schedule = state.scheduler
        if dist.step == 3:
            schedule.step()  # type: ignore[union-attr]
        return state, {}


class Early(Plain):
    def build_scheduler(self, spec: JobSpec, optimizer: torch.optim.Optimizer) -> Any:
        inner = [lr_scheduler.LambdaLR(optimizer, lambda step: 0.5**step) for _ in range(2)]
        return lr_scheduler.SequentialLR(optimizer, inner, [100])

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state.scheduler.step()  # type: ignore[union-attr]
        return super().train_step(state, batch, dist)


class ByItsOwnLoss(Plain):
    def build_scheduler(self, spec: JobSpec, optimizer: torch.optim.Optimizer) -> Any:
        return lr_scheduler.ReduceLROnPlateau(optimizer)

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        loss = self.loss(state.module(batch[0]), batch)
        dist.backward(loss)
        state.optimizer.step()
        state.scheduler.step(loss.item())  # type: ignore[union-attr, arg-type]
        return state, {}


class ByASharedValue(ByItsOwnLoss):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, _ = Plain.train_step(self, state, batch, dist)
        state.scheduler.step(1.0)  # type: ignore[union-attr, arg-type]
        return state, {}


class EachEpochWithoutGradients(Halves):
    @torch.no_grad()
    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        state.scheduler.step()  # type: ignore[union-attr]
        return {}


WARNED = {
    Late: "for the first time when 3 steps were done",
    EachEpochWithoutGradients: "for the first time when 5 steps were done",
    ByASharedValue: "steps a ReduceLROnPlateau",
}


@pytest.mark.integration
@pytest.mark.parametrize("adapter", WARNED)
def test_what_is_not_certain_runs_with_a_declaration_to_paste(adapter, warning_job, capfd):
    train(ranks_of(adapter, 2), STEPS)
    (warning,) = [one for one in capfd.readouterr().out.splitlines() if "warning" in one]
    assert WARNED[adapter] in warning
    assert "steps_scheduler = True" in warning


@pytest.mark.integration
@pytest.mark.parametrize("adapter", WARNED)
def test_uncertain_scheduler_stepping_fails_a_strict_job(adapter, strict_job):
    with pytest.raises(DistroMLError, match=WARNED[adapter]):
        train(ranks_of(adapter, 2), STEPS)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("adapter", "rates"),
    [
        (Late, [1, 1, 1, 1, 2, 2]),
        (EachEpochWithoutGradients, RATES[EachEpoch]),
        (ByASharedValue, [1] * STEPS),
    ],
)
def test_the_declaration_leaves_the_scheduler_to_the_adapter(adapter, rates, strict_job):
    ranks = ranks_of(type("Declared", (adapter,), {"steps_scheduler": True}), 2)
    train(ranks, STEPS)
    assert ranks[0].link.series("lr") == {step: 0.1 / part for step, part in enumerate(rates, 1)}


def test_a_decision_by_reading_is_logged(warning_job, capfd):
    train(ranks_of(EachEpoch), 1)
    assert "the runtime does not step the scheduler" in capfd.readouterr().out


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:Detected call of")
@pytest.mark.parametrize(("ranks", "accumulate"), [(2, 1), (1, 1), (2, 2)])
def test_a_call_before_backward_counts_once_in_each_step(ranks, accumulate) -> None:
    both = ranks_of(Early, 2, hyperparameters={"accumulate": accumulate})
    train(both[:ranks], STEPS)
    assert both[0].link.series("lr") == {step: 0.1 / 2**step for step in range(1, STEPS + 1)}
    assert both[0].run.state.scheduler.last_epoch == STEPS


@pytest.mark.integration
@pytest.mark.filterwarnings("ignore:Detected call of")
def test_an_interrupted_step_takes_its_call_back(monkeypatch) -> None:
    ranks, calm, backward = ranks_of(Early, 2), ranks_of(Early, 2), Dist.backward

    def interrupted(dist: Dist, loss: Any) -> None:
        if (dist.step, dist.rank) == (3, 1):
            dist._group.abort("it is gone")
        backward(dist, loss)

    monkeypatch.setattr(Dist, "backward", interrupted)
    with pytest.raises(CollectiveBroken):
        train(ranks, STEPS)
    monkeypatch.undo()
    assert ranks[1].run.state.scheduler.last_epoch == 3
    ranks[1].copy_to(ranks[0])
    train(ranks, STEPS)
    train(calm, STEPS)
    same_weights(ranks[1], calm[1])


def test_one_rank_knows_the_whole_loss(strict_job) -> None:
    train(ranks_of(ByItsOwnLoss), STEPS)


class TwoNetworks(Plain):
    """Each has an optimizer and a scheduler, which move before the other one has its gradients."""

    def build_optimizer(self, spec: JobSpec, model: Any) -> Any:
        return [torch.optim.SGD(model[place].parameters(), lr=0.1) for place in (0, 2)]

    def build_scheduler(self, spec: JobSpec, optimizer: Any) -> Any:
        return [lr_scheduler.ExponentialLR(one, 0.5) for one in optimizer]

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        for optimizer, scheduler in zip(state.optimizer, state.scheduler, strict=True):
            state.model.zero_grad()
            dist.backward(self.loss(state.module(batch[0]), batch))
            optimizer.step()
            scheduler.step()
        return state, {}


def test_networks_that_take_turns_may_each_have_a_scheduler() -> None:
    ranks = ranks_of(TwoNetworks, 2)
    train(ranks, STEPS)
    assert ranks[0].link.series("lr") == {step: 0.2 / 2**step for step in range(1, STEPS + 1)}


class Mentions(Halves):
    """Reads the scheduler and steps something else."""

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        optimizer, _ = state.optimizer, state.scheduler
        dist.backward(self.loss(state.module(batch[0]), batch))
        optimizer.step()
        return state, {"rate": state.scheduler.get_last_lr()[0]}  # type: ignore[union-attr]


class InACallback(Halves):
    def set_up(self, dist: Dist) -> None:
        self.callbacks = [lambda state: state.scheduler.step()]


class KeepsIt(Halves):
    def build_scheduler(self, spec: JobSpec, optimizer: torch.optim.Optimizer) -> Any:
        self.scheduler = super().build_scheduler(spec, optimizer)
        return self.scheduler

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        returned = super().train_step(state, batch, dist)
        self.scheduler.step()
        return returned


class Denoises(KeepsIt):
    """Its own one is for noise."""

    def build_scheduler(self, spec: JobSpec, optimizer: torch.optim.Optimizer) -> Any:
        self.scheduler = object()
        return Halves.build_scheduler(self, spec, optimizer)


@pytest.mark.parametrize(
    ("adapter", "expected"),
    [
        (Plain, False),
        (Halves, False),
        (Mentions, False),
        (EachStep, True),
        (InACallback, True),
        (KeepsIt, True),
        (Denoises, False),
    ],
)
def test_code_that_moves_the_scheduler_is_recognised(adapter: Any, expected: bool) -> None:
    (rank,) = ranks_of(adapter)
    assert lr_scheduling.calls_step(rank.adapter, rank.run.state.scheduler) is expected


def test_a_move_is_seen_in_whatever_a_scheduler_is_part_of() -> None:
    optimizer = torch.optim.SGD([torch.zeros(1, requires_grad=True)], lr=0.1)
    inner = lr_scheduler.ConstantLR(optimizer)
    for outer in (
        lr_scheduler.ChainedScheduler([inner]),
        lr_scheduler.SequentialLR(optimizer, [inner, lr_scheduler.ConstantLR(optimizer)], [9]),
        {"encoder": inner},
        [inner],
    ):
        before = lr_scheduling.places(outer)
        assert lr_scheduling.places(outer) == before
        optimizer.step()
        inner.step()
        assert lr_scheduling.places(outer) != before
    assert lr_scheduling.places(None) == ()
