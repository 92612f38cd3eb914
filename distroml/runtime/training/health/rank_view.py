"""The parts of a rank that health checks look at."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property

from distroml.runtime.training.batches.indexed import BatchSource
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.health.repeats.backup import StepBackups
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.step.attempt import StepAttempt
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist


@dataclass(frozen=True)
class RankView:
    """One rank's run, data and steps during a generation."""

    runner: StepRunner
    run: Run
    source: BatchSource

    @cached_property
    def backups(self) -> StepBackups:
        """The observer that holds the extra copies with which a check can repeat a step."""
        return StepBackups(self.runner, self.run)

    @property
    def strategy(self) -> Strategy:
        return self.runner.strategy

    @property
    def step_context(self) -> StepContext:
        return self.runner.context

    @property
    def attempt(self) -> StepAttempt:
        """The attempt in progress."""
        return self.runner.attempt

    @property
    def dist(self) -> Dist:
        return self.runner.context.dist

    @property
    def group(self) -> RankGroup:
        """The group of all ranks. Unlike ``dist.group``, it may be used between ``backward`` and the update."""
        return self.runner.context.group
