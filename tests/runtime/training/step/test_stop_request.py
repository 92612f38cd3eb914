"""Runs that end before their last step because their own code, or a rule of theirs, says so."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
import torch

from distroml.errors import DistroMLError
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.stop_request import take_stop
from tests.runtime.worker.loops import Plain, Step, ranks_of, same_weights, train

STEP = 7


class StopsItself(Plain):
    """After ``STEP`` steps, by the word of the ranks in ``who``."""

    who = (0, 1)

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        state, _ = super().train_step(state, batch, dist)
        said = dist.step == STEP - 1 and dist.rank in self.who
        return state, {"stop": True} if said else {}


class LastAlone(StopsItself):
    who = (1,)


@pytest.mark.integration
@pytest.mark.parametrize("adapter", [StopsItself, LastAlone])
def test_all_ranks_end_where_train_step_said_so(adapter: type[StopsItself]) -> None:
    ranks = ranks_of(adapter, 2)
    for training in train(ranks):
        assert training.state.step == STEP
        assert training.ended_early == f"train_step asked to stop after step {STEP}"
    expected = ranks_of(Plain, 2)
    train(expected, STEP)
    for rank, other in zip(ranks, expected, strict=True):
        same_weights(rank, other)
        assert rank.run.evaluated == STEP, "the last step is always evaluated"


def test_one_rank_alone_ends_at_once() -> None:
    (training,) = train(ranks_of(StopsItself))
    assert training.state.step == STEP
    assert training.ended_early


def test_stop_request_in_the_last_step_is_not_an_early_stop() -> None:
    for training in train(ranks_of(StopsItself, 2), STEP):
        assert training.state.step == STEP
        assert training.ended_early == ""


@pytest.mark.integration
def test_ranks_that_are_lost_while_the_others_hear_of_the_end_change_nothing() -> None:
    """One rank said it; a third one dies, and a new one takes its place."""
    ranks = ranks_of(LastAlone, 3)
    spec = ranks[0].adapter.spec

    class Dies(LastAlone):
        def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
            if dist.step == STEP:
                dist.group.abort("it is gone")
            return super().train_step(state, batch, dist)

    ranks[2].adapter = Dies(spec)
    with pytest.raises(CollectiveBroken):
        train(ranks)
    new = ranks_of(LastAlone, 3)[2]
    ranks[0].copy_to(new)
    ranks[2] = new
    assert {training.state.step for training in train(ranks)} == {STEP}


class SaysItWhileEvaluating(Plain):
    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, Any]:
        return {"score": 1.0, "stop": state.step >= 4 and dist.rank == 1}


def test_an_evaluation_ends_the_run_for_all() -> None:
    ranks = ranks_of(SaysItWhileEvaluating, 2, evaluate_every_n_steps=2)
    for training in train(ranks):
        assert training.state.step == 4
        assert training.ended_early == "evaluate asked to stop after step 4"
    assert ranks[0].link.series("score") == {2: 1.0, 4: 1.0}
    assert "stop" not in ranks[0].run.metrics


class Plays(Plain):
    """Evaluations that give the values in ``played``, one after the other."""

    played = (5.0, 4.0, float("nan"), 4.5, 3.0)

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        return {"score": self.played[state.step - 1], "other": 0.0}


RULE = {"metric": "score", "patience": 2}


def test_a_metric_that_improves_no_more_ends_the_run() -> None:
    ranks = ranks_of(Plays, 2, evaluate_every_n_steps=1, early_stopping=RULE)
    for training in train(ranks, 5):
        assert training.state.step == 4
        assert training.ended_early == (
            "early stopping: score has not improved in 2 evaluations; the best was 4 at step 2"
        )


def test_what_was_seen_before_a_resume_counts() -> None:
    """The evaluation that is lost with its rank is made up for; those before it are remembered."""
    ranks = ranks_of(Plays, 2, evaluate_every_n_steps=1, early_stopping=RULE)
    ranks[1].adapter = BreaksOff(ranks[1].adapter.spec)
    with pytest.raises(CollectiveBroken):
        train(ranks, 5)
    assert [rank.run.state.step for rank in ranks] == [4, 4]
    new = ranks_of(Plays, 2, evaluate_every_n_steps=1, early_stopping=RULE)
    for rank in new:
        ranks[0].copy_to(rank)
    for training in train(new, 5):
        assert training.state.step == 4
        assert "the best was 4 at step 2" in training.ended_early
    # and what begins with the state of a run that is over, is over
    for training in train(new, 5):
        assert training.state.step == 4
        assert training.ended_early


class BreaksOff(Plays):
    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        if state.step == 4:
            dist.group.abort("it is gone")
        return super().evaluate(state, dist)


def test_another_job_goes_on_from_where_one_has_ended() -> None:
    (rank,) = ranks_of(Plays, evaluate_every_n_steps=1, early_stopping=RULE)
    train([rank], 5)
    rank.run.reset_for_new_job()
    (training,) = train([rank], 5)
    assert training.state.step == 5


def test_a_metric_that_the_evaluation_does_not_give_is_an_error_that_names_those_there_are() -> (
    None
):
    ranks = ranks_of(Plays, evaluate_every_n_steps=1, early_stopping={"metric": "scores"})
    with pytest.raises(DistroMLError, match=r"is 'scores', .* it returns: other, score\."):
        train(ranks)
    ranks = ranks_of(Plain, evaluate_every_n_steps=1, early_stopping=RULE)
    with pytest.raises(DistroMLError, match="it returns none; define build_holdout or evaluate"):
        train(ranks)


class MeasuresOnRank0(Plays):
    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        return super().evaluate(state, dist) if dist.rank == 0 else {}


def test_an_evaluation_on_rank_0_alone_ends_the_run_for_all() -> None:
    ranks = ranks_of(MeasuresOnRank0, 2, evaluate_every_n_steps=1, early_stopping=RULE)
    for training in train(ranks, 5):
        assert training.state.step == 4
        assert "the best was 4 at step 2" in training.ended_early
    ranks = ranks_of(MeasuresOnRank0, 2, early_stopping={"metric": "scores"})
    with pytest.raises(DistroMLError, match=r"early_stopping\.metric is 'scores'"):
        train(ranks, 5)


class TrainsByItself(LastAlone):
    """Without ``dist.backward``, so parameters have moved when a step hears of the others."""

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Step:
        for parameter in state.model.parameters():
            parameter.data += 1
        return state, {"stop": True} if dist.step == STEP - 1 and dist.rank in self.who else {}


def test_a_step_that_cannot_be_withdrawn_is_the_last_one() -> None:
    ranks = ranks_of(TrainsByItself, 2)
    before = ranks[0].weights()["0.bias"]
    for training in train(ranks):
        assert training.state.step == STEP + 1
        assert training.ended_early == f"train_step asked to stop after step {STEP}"
    for rank in ranks:
        assert torch.allclose(rank.weights()["0.bias"], before + STEP + 1)


@pytest.mark.parametrize("true", [True, np.True_, torch.tensor(3.0) > 2])
def test_only_a_boolean_counts_as_a_stop_request(true: Any) -> None:
    assert take_stop({"stop": true, "loss": 1.0}) == ({"loss": 1.0}, True)
    assert take_stop({"stop": ~torch.tensor(True), "loss": 1.0}) == ({"loss": 1.0}, False)
    for metrics in ({"stop": 1.0}, {"stop": 1}, {}, None):
        assert take_stop(metrics) == (metrics, False)
