"""The loss of a step is the one that the script means, and costs no exchange where that is plain."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch import Tensor

from distroml.runtime.control.messages import MAX_METRIC_NAMES
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.loop import step_metrics
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from tests.runtime.worker.loops import Plain, Rank, Step, ranks_of, same_weights, train

STEPS = 6


class Returns(Plain):
    """Trains by ``given`` times its loss and returns the loss."""

    given: float = 1.0
    extra: dict[str, float] = {}

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state.optimizer.zero_grad()
        loss: Tensor = self.loss(state.module(batch[0]), batch)
        dist.backward(loss * self.given)
        for parameter in state.model.parameters():
            assert parameter.grad is not None
            parameter.grad /= self.given
        state.optimizer.step()
        return state, {"loss": loss.item(), **self.extra}


class Scaled(Returns):
    given = 1024.0


class ScaledAndMore(Scaled):
    extra = {"norm": 2.0}


class OnRank0(Returns):
    """As people do who are used to log on rank 0."""

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, returned = super().train_step(state, batch, dist)
        return state, returned if dist.rank == 0 else {}


class OnRank0BesideMore(Returns):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, returned = super().train_step(state, batch, dist)
        return state, {"norm": 2.0} | (returned if dist.rank == 0 else {})


class OnRank0OrNone(Returns):
    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, returned = super().train_step(state, batch, dist)
        return state, {"loss": returned["loss"] if dist.rank == 0 else None}


class OfEachSample(Returns):
    extra = {"loss": torch.ones(3)}  # type: ignore[dict-item]


def losses_of(adapter: type[Plain]) -> dict[int, float]:
    ranks = ranks_of(adapter, 2)
    train(ranks, STEPS)
    for rank in ranks:
        assert rank.run.metrics["loss"] == ranks[0].link.series("loss")[STEPS]
    return ranks[0].link.series("loss")


@pytest.mark.integration
@pytest.mark.parametrize("adapter", [Returns, Scaled, ScaledAndMore])
def test_the_loss_that_is_returned_is_shown(adapter: type[Plain]) -> None:
    assert losses_of(adapter) == pytest.approx(losses_of(Plain))


@pytest.mark.integration
@pytest.mark.parametrize("adapter", [OnRank0, OnRank0BesideMore, OnRank0OrNone, OfEachSample])
def test_a_loss_that_is_no_mean_over_all_ranks_leaves_that_of_backward(
    monkeypatch: pytest.MonkeyPatch, adapter: type[Plain]
) -> None:
    monkeypatch.setattr(step_metrics, "CHECK_EVERY_N_STEPS", 4)
    assert losses_of(adapter) == losses_of(Plain)


def exchanges(rank: Rank, monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The steps after which ``rank`` exchanges what it returned."""
    steps: list[int] = []
    plain = Dist.all_gather

    def noted(dist: Dist, values: Any) -> list[list[float]]:
        if dist.rank == 0 and len(values) > MAX_METRIC_NAMES:  # else it is an evaluation's
            steps.append(rank.run.state.step)
        return plain(dist, values)

    monkeypatch.setattr(Dist, "all_gather", noted)
    return steps


@pytest.mark.integration
@pytest.mark.parametrize(
    ("adapter", "expected"),
    [
        (Plain, [1, 4]),
        (Returns, [1, 4, 5, 6]),
        (OnRank0, [1, 4, 5, 6]),
        (Scaled, [1, 2, 3, 4, 5, 6]),
    ],
)
def test_a_loss_that_all_know_is_not_exchanged_again(
    monkeypatch: pytest.MonkeyPatch, adapter: type[Plain], expected: list[int]
) -> None:
    """Steps 5 and 6 are evaluated, so metrics of a user's ``train_step`` could not wait there."""
    monkeypatch.setattr(step_metrics, "CHECK_EVERY_N_STEPS", 4)
    ranks = ranks_of(adapter, 2)
    steps = exchanges(ranks[0], monkeypatch)
    train(ranks, STEPS)
    assert steps == expected


class BreaksAfterItsStep(Scaled):
    """Its rank is lost before it could tell what it returned."""

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        group = None if dist.step < 3 else dist._group
        returned = super().train_step(state, batch, dist)
        if group is not None:
            group.abort("it is gone")
        return returned


@pytest.mark.integration
def test_a_loss_that_was_lost_is_left_out_rather_than_another_one_shown() -> None:
    ranks = ranks_of(Scaled, 2)
    ranks[1].adapter = BreaksAfterItsStep(ranks[1].adapter.spec)
    with pytest.raises(CollectiveBroken):
        train(ranks, STEPS)
    assert {rank.run.state.step for rank in ranks} == {4}
    assert sorted(ranks[0].link.series("loss")) == [1, 2, 3]
    assert sorted(ranks[0].link.series("lr")) == [1, 2, 3, 4]
    ranks[1].adapter = ranks[0].adapter
    train(ranks, STEPS)
    (whole, _) = expected = ranks_of(Scaled, 2)
    train(expected, STEPS)
    told, lost = whole.link.series("loss"), ranks[0].link.series("loss")
    assert lost == {step: loss for step, loss in told.items() if step != 4}


@pytest.mark.integration
def test_ranks_that_were_parted_while_they_looked_at_the_loss_go_on_alike(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """One has seen that nobody returns another loss; the other was called away before."""
    ranks, expected = ranks_of(Returns, 2), ranks_of(Returns, 2)
    plain = Dist.all_gather

    def cut_off(dist: Dist, values: Any) -> list[list[float]]:
        gathered = plain(dist, values)
        if dist.rank == 1:
            dist._group.abort("it is called away")
            dist._group.check()
        return gathered

    monkeypatch.setattr(Dist, "all_gather", cut_off)
    with pytest.raises(CollectiveBroken):
        train(ranks, STEPS)
    monkeypatch.undo()
    assert {rank.run.state.step for rank in ranks} == {1}
    train(ranks, STEPS)
    train(expected, STEPS)
    same_weights(ranks[1], expected[1])


class Differs(Plain):
    """Returns the metrics in ``names`` of its rank, in some steps."""

    names = ("a", "")
    steps: Any = range(1, STEPS + 1)
    stops = False

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, _ = super().train_step(state, batch, dist)
        if dist.step + 1 not in self.steps:
            return state, {}
        metrics = dict.fromkeys(self.names[dist.rank].split(), dist.rank + 1.0)
        return state, metrics | {"stop": self.stops}


@pytest.mark.integration
@pytest.mark.parametrize("steps", [Differs.steps, (3,), (2, 3, 6), (6,)])
@pytest.mark.parametrize(
    ("names", "means"),
    [
        (("a", ""), {"a": 1}),
        (("", "a"), {"a": 2}),
        (("a", "a"), {"a": 1.5}),
        (("a b", "c a"), {"a": 1.5, "b": 1, "c": 2}),
    ],
)
def test_a_metric_is_the_mean_over_the_ranks_that_return_it(names, means, steps) -> None:
    ranks = ranks_of(type("Other", (Differs,), {"names": names, "steps": steps}), 2)
    train(ranks, STEPS)
    for name, mean in means.items():
        assert ranks[0].link.series(name) == dict.fromkeys(steps, mean)
        assert [rank.run.metrics[name] for rank in ranks] == [mean, mean]
    reported = [record.step for record in ranks[0].link.records]
    assert reported == sorted(reported)


def test_a_first_metric_beside_a_request_to_stop_is_reported() -> None:
    ranks = ranks_of(type("Other", (Differs,), {"steps": (3,), "stops": True}), 2)
    train(ranks, STEPS)
    assert ranks[0].link.series("a") == {3: 1}
