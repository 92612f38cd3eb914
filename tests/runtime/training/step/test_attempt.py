"""What observers see of a step, and what a withdrawn attempt leaves behind."""

import gc
import weakref
from contextlib import closing

import torch
from torch import nn

from distroml import FrameworkAdapter
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.observer import StepObserver, StepRepeated
from distroml.spec import JobSpec


class Counting(FrameworkAdapter):
    spec = JobSpec()

    def build_model(self, spec):
        return nn.Sequential(nn.Linear(2, 4), nn.BatchNorm1d(4), nn.Dropout(), nn.Linear(4, 1))

    def train_step(self, state, batch, dist):
        state.values["steps"] = state.values.get("steps", 0) + 1
        dist.backward(state.model(batch).square().mean())
        state.optimizer.step()


class Repeating(StepObserver):
    def __init__(self, runner, repeats):
        self.runner, self.repeats, self.calls, self.attempts = runner, repeats, [], []

    def before_attempt(self, undo):
        undo.push(lambda: self.calls.append("rollback"))

    def before_shard(self, index):
        self.calls.append(f"shard {index}")

    def before_update(self, totals):
        self.calls.append("update")
        self.attempts.append(weakref.ref(self.runner.attempt))
        if len(self.attempts) <= self.repeats:
            raise StepRepeated

    def after_discard(self):
        self.calls.append("discard")


def step_of_two_shards(repeats):
    adapter, dist = Counting(), Dist(RankGroup(1, 0, 1, "", lambda key, value: None), 2)
    torch.manual_seed(0)
    state = adapter.new_state()
    batches = [LocalBatch(rows, 4, 8, 0, False) for rows in torch.arange(16.0).view(2, 4, 2)]
    with closing(StepRunner(Strategy(adapter), StepContext(dist, adapter.spec))) as runner:
        runner.context.attach(state)
        observer = Repeating(runner, repeats)
        return runner.run(state, batches, [observer]).state, observer


def test_a_repeated_step_has_the_result_of_a_single_attempt():
    (once, _), (twice, observer) = step_of_two_shards(0), step_of_two_shards(1)
    attempt = ["shard 0", "shard 1", "update"]
    assert observer.calls == [*attempt, "rollback", "discard", *attempt]
    assert twice.values == {"steps": 1}
    torch.testing.assert_close(twice.model.state_dict(), once.model.state_dict(), rtol=0, atol=0)


def test_attempts_and_their_copies_are_freed_without_the_garbage_collector():
    gc.disable()
    try:
        _, observer = step_of_two_shards(1)
        assert [attempt() for attempt in observer.attempts] == [None, None]
    finally:
        gc.enable()
