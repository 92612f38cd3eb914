"""The loop saves each evaluation that is among the best, and no checkpoint is ranked by another step's evaluation."""

from __future__ import annotations

import math
from types import SimpleNamespace
from typing import Any

import pytest

from distroml.runtime.checkpoint.commit import metric_of
from distroml.runtime.training.checkpointing import awaited_save
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.loop.evaluation import outcome
from distroml.runtime.training.loop.evaluation.best_checkpoints import advice
from distroml.runtime.training.state import arithmetic_flags
from distroml.spec import Checkpointing
from tests.runtime.worker.loops import Plain, Rank, ranks_of, train

SCORES = {2: math.nan, 4: 3.0, 6: 1.0, 8: 1.0, 10: 2.0, 12: -math.inf, 14: 5.0}


class Scored(Plain):
    def evaluate(self, state: Any, dist: Any) -> dict[str, float]:
        return {"score": SCORES[state.step]} if dist.rank == 0 else {}


class Store:
    """Stands in for a checkpointer, and records the metric that each commit would have."""

    busy, works, shard_bytes = False, True, 0
    interrupted_step: int | None = None

    def __init__(self) -> None:
        self.saved: dict[int, float | None] = {}

    def save(self, blob: Any, step: int, *_: object) -> None:
        self.saved[step] = metric_of(SimpleNamespace(step=step, values=blob.values), "score")

    def leave_out(self, step: int) -> None:
        pass

    def is_durable(self, step: int) -> bool:
        return self.works

    def is_committed(self, step: int) -> bool:
        if step == self.interrupted_step:
            raise CollectiveBroken("a rank is gone")
        return True


def saving_ranks(count: int = 1, **policy: Any) -> list[Rank]:
    policy = {"keep_best": 1, "best_metric": "score", "every_n_steps": 7} | policy
    ranks = ranks_of(Scored, count, checkpointing=policy, evaluate_every_n_steps=2)
    for rank in ranks:
        rank.checkpointer = Store()
    return ranks


@pytest.mark.integration
@pytest.mark.parametrize(
    ("policy", "saved"),
    [
        ({}, {4: 3.0, 6: 1.0, 7: None}),
        ({"keep_best": 0, "export_best": True}, {4: 3.0, 6: 1.0, 7: None}),
        ({"keep_best": 2}, {4: 3.0, 6: 1.0, 7: None, 8: 1.0}),
        ({"best_is": "max"}, {4: 3.0, 7: None}),
        ({"keep_best": 0}, {7: 1.0}),
    ],
)
def test_all_ranks_save_the_best_evaluations_of_rank_0(policy: Any, saved: Any) -> None:
    first, second = ranks = saving_ranks(2, **policy)
    train(ranks, 14)
    assert first.checkpointer.saved == saved
    assert second.checkpointer.saved.keys() == saved.keys()


def test_a_step_metric_of_the_same_name_does_not_displace_the_best_evaluation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    said: list[str] = []
    monkeypatch.setattr(outcome, "say", said.append)
    monkeypatch.setattr(
        Scored, "train_step", lambda *step: (Plain.train_step(*step)[0], {"score": 0.0})
    )
    train(ranks := saving_ranks(), 14)
    assert ranks[0].checkpointer.saved == {4: 3.0, 6: 1.0, 7: None}
    assert sum("both report 'score'" in line for line in said) == 1


def test_a_job_of_an_earlier_release_saves_as_its_old_ranks_do(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(arithmetic_flags, "_version", 3)
    train(ranks := saving_ranks(), 14)
    assert ranks[0].checkpointer.saved == {7: 1.0}


def test_the_next_generation_saves_a_best_state_whose_commit_was_cut_short() -> None:
    (survivor,), (newcomer,) = saving_ranks(), saving_ranks()
    survivor.checkpointer.interrupted_step = 6
    with pytest.raises(CollectiveBroken):
        train([survivor], 14)
    survivor.copy_to(newcomer)
    train([newcomer], 14)
    assert newcomer.checkpointer.saved == {6: 1.0, 7: None}


def test_a_continued_job_is_ranked_by_its_own_evaluations() -> None:
    (earlier,), (later,) = saving_ranks(), saving_ranks(every_n_steps=8)
    train([earlier], 8)
    earlier.copy_to(later)
    later.run.reset_for_new_job()
    train([later], 14)
    assert later.checkpointer.saved == {8: None, 10: 2.0}


@pytest.mark.integration
@pytest.mark.parametrize("fault", [{"works": False}, {"busy": True}])
def test_a_store_that_fails_or_hangs_is_logged_and_training_continues(
    monkeypatch: pytest.MonkeyPatch, fault: Any
) -> None:
    said: list[str] = []
    monkeypatch.setattr(awaited_save, "say", said.append)
    monkeypatch.setattr(awaited_save, "WRITE_WAIT_S", 0.0)
    ranks = saving_ranks(2)
    vars(ranks[1].checkpointer).update(fault)
    train(ranks, 14)
    for line, step in zip(said, (4, 6), strict=True):
        assert f"step {step} is not committed" in line


def test_a_large_checkpoint_has_time_to_be_copied_before_its_commit() -> None:
    assert [awaited_save.commit_limit_s(size) for size in (0, 10**10, 10**13)] == [30, 130, 600]


def test_a_policy_that_would_keep_a_bad_model_is_pointed_out() -> None:
    def about(**policy: Any) -> str:
        return advice(Checkpointing(**policy), {"loss", "eval_loss", "accuracy"}, 5)

    assert "set it to eval_loss" in about(keep_best=1)
    assert "set it to max" in about(keep_best=1, best_metric="accuracy")
    assert about() == about(keep_best=1, best_metric="eval_loss") == ""
