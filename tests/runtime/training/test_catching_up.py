"""What a generation saves of the step that it starts from: all of its ranks, or none."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

import pytest
from torch import nn

from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.loop.run_state import RunControl
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.training import Boundary, Training
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.stop_request import MOVE, STOP, VACATE
from distroml.runtime.training.strategies.data_parallel import DataParallel
from distroml.spec import convert_spec


class Saver:
    """Notes what it is told."""

    busy = False

    def __init__(self) -> None:
        self.told: list[tuple[str, int]] = []

    def save(self, blob: object, step: int, *_: object, pieces: Any = ()) -> None:
        self.told.append(("save", step))

    def leave_out(self, step: int) -> None:
        self.told.append(("leave out", step))


def caught_up(saver: Saver, **facts: Any) -> list[tuple[str, int]]:
    """A generation that resumes from step 10, at which a checkpoint is due."""
    run = SimpleNamespace(
        state=SimpleNamespace(step=10, model=nn.Identity()),
        evaluated=10,
        control=RunControl(),
        blob=lambda adapter, position: None,
    )
    source = SimpleNamespace(
        cursor=lambda step: SimpleNamespace(batch=5),
        batches_per_epoch=50,
        position=lambda step, shards: None,
    )
    spec = convert_spec({"checkpointing": {"every_n_steps": 5}})
    adapter = SimpleNamespace(spec=spec)
    dist = Dist(RankGroup(1, 0, 1, "", lambda key, value: None))
    training = Training(
        runner=StepRunner(DataParallel(cast(Any, adapter)), StepContext(dist, spec)),
        run=cast(Any, run),
        source=cast(Any, source),
        link=cast(Any, None),
        checkpointer=cast(Any, saver),
        total_steps=100,
        flags=lambda: 0,
        first_boundary=Boundary(**facts),
    )
    training._catch_up()
    return saver.told


def test_a_step_that_may_have_been_cut_short_before_its_checkpoint_is_saved() -> None:
    assert caught_up(Saver()) == [("save", 10)]


@pytest.mark.parametrize("mine", [True, False])
def test_no_rank_saves_while_one_still_writes_and_that_one_says_so(mine: bool) -> None:
    expected = [("leave out", 10)] if mine else []
    assert caught_up(Saver(), is_busy=mine, any_busy=True) == expected


@pytest.mark.parametrize("flags", [STOP, MOVE, VACATE])
def test_ranks_that_are_about_to_leave_save_then(flags: int) -> None:
    """Given up here because of a shard that is being written, it would be given up there as well."""
    assert caught_up(Saver(), flags=flags, is_busy=True, any_busy=True) == []
