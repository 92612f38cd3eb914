"""When a run evaluates and when it is at its end, also where nobody can say how many steps there will be."""

from __future__ import annotations

import copy
from typing import Any

import pytest

from distroml.model.reports import DataCursor
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.dist import Dist
from tests.runtime.worker.loops import Plain, Rank, ranks_of, same_weights, shards_of, train


class Evaluates(Plain):
    """Says what it did, and dies once where it is told to."""

    dies_at = -1

    def evaluate(self, state: TrainState, dist: Dist) -> dict[str, float]:
        if state.step == self.dies_at:
            dist.group.abort("it is gone")
        dist.all_gather([1.0])
        return {"steps": float(state.step)}


@pytest.mark.integration
@pytest.mark.parametrize(
    ("every", "expected"), [(None, [5, 10, 12]), (4, [4, 8, 12]), (5, [5, 10, 12]), (99, [12])]
)
def test_a_run_evaluates_every_n_steps_and_after_the_last(
    every: int | None, expected: list[int]
) -> None:
    ranks = ranks_of(Evaluates, 2, evaluate_every_n_steps=every)
    train(ranks, 12)
    assert ranks[0].link.series("steps") == {step: step for step in expected}


@pytest.mark.integration
@pytest.mark.parametrize("step", [4, 12])
def test_an_evaluation_that_was_cut_short_is_made_up_for_once(step: int) -> None:
    ranks = ranks_of(Evaluates, 2, evaluate_every_n_steps=4)
    ranks[1].adapter.dies_at = step  # type: ignore[attr-defined]
    with pytest.raises(CollectiveBroken):
        train(ranks, 12)
    assert ranks[0].run.state.step == step
    ranks[1].adapter.dies_at = -1  # type: ignore[attr-defined]
    train(ranks, 12)
    told = [one.step for one in ranks[0].link.records if "steps" in one.values]
    assert told == [4, 8, 12]


class Stream:
    """Data without a length: each epoch is one batch longer than the one before. Only what it is reminded of tells it where it is."""

    digest = "stream"
    has_ids = False
    batches_per_epoch = None

    def __init__(self) -> None:
        self.epoch = self.batch = 0

    def recall(self, values: dict[str, Any]) -> None:
        self.epoch, self.batch = values.get("place", (0, 0))

    def values(self) -> dict[str, Any]:
        return {"place": [self.epoch, self.batch]}

    def cursor(self, step: int) -> DataCursor:
        return DataCursor(epoch=self.epoch, batch=self.batch)

    def at(self, step: int, dist: Dist) -> list[LocalBatch]:
        cursor = self.cursor(step)
        ends = self.batch == 2 + self.epoch
        self.epoch, self.batch = (self.epoch + 1, 0) if ends else (self.epoch, self.batch + 1)
        return shards_of(step, dist, cursor, ends=ends)


def streaming(count: int = 1, **document: Any) -> list[Rank]:
    ranks = ranks_of(Evaluates, count, hyperparameters={"epochs": 3}, **document)
    for rank in ranks:
        rank.source = Stream()
    return ranks


def test_data_without_a_length_is_over_after_its_epochs() -> None:
    ranks = streaming(2)
    for training in train(ranks, None):
        assert training.state.step == 3 + 4 + 5
        assert training.ended_early == ""
    assert ranks[0].link.series("steps") == {3: 3.0, 7: 7.0, 12: 12.0}


def test_data_without_a_length_ends_after_the_requested_steps() -> None:
    (rank,) = streaming()
    train([rank], 14)
    assert rank.link.series("steps") == {3: 3.0, 7: 7.0, 12: 12.0, 14: 14.0}


@pytest.mark.integration
@pytest.mark.parametrize("step", [2, 7, 12])
def test_stream_position_is_part_of_the_state(step: int) -> None:
    (whole,), (first,), (second,) = streaming(), streaming(), streaming()
    train([whole], None)
    train([first], step)
    blob = copy.deepcopy(first.run.blob(first.adapter))
    second.run.take(second.adapter, blob, step)
    second.source.recall(second.run.data)
    train([second], None)
    assert second.run.state.step == 12
    same_weights(whole, second)


def test_a_source_that_keeps_nothing_adds_nothing_to_the_state() -> None:
    (rank,) = ranks_of(Plain)
    train([rank])
    assert "data" not in rank.run.blob(rank.adapter).values["distroml"]
