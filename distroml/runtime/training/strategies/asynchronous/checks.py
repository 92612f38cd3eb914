"""The checks of ranks that step by themselves.

No other rank has the weights of such a step, so a rank computes it again itself: before its update, if it is not finite or is due for
an audit. That finds errors that come and go, and not one that a host makes in every pass.
"""

from __future__ import annotations

import copy
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from distroml.model.jobs.health import Anomaly, Suspect
from distroml.model.layout.pieces import Layout
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.health.audits.check import Audits
from distroml.runtime.training.health.check import Check, CheckContext, StepRepeated
from distroml.runtime.training.loop.strategy import RankContext, Strategy
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.strategies.asynchronous.solo import SoloDist


@dataclass(frozen=True, kw_only=True)
class _SoloContext(CheckContext):
    """A world of one rank and one shard, whose findings are about a rank of the real one."""

    world: CheckContext

    def suspect(self, rank: int) -> Suspect:
        return self.world.suspect(self.world.group.rank)

    def report(self, anomaly: Anomaly) -> None:
        """No other rank knows of it."""
        if self.world.group.rank:
            say(anomaly.reason)
        self.world.report(anomaly)


class DecoupledChecks(Check):
    """Has the hooks of ``DecoupledTraining``."""

    repeats_steps = False
    _solo: SoloDist
    _alone: _SoloContext

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._audits: dict[int, Audits] = {}
        """By logical shard."""

    def attach(self, solo: SoloDist) -> None:
        """The rank's steps will run on ``solo``."""
        world = self.context
        strategy, node = Strategy(world.strategy.adapter), world.suspect(world.group.rank).node
        strategy.join(RankContext(solo.own_group, solo.shards, Layout((node,))))
        strategy.probe = solo.rules.probe
        run = copy.copy(world.run)
        run.course = copy.copy(run.course)  # the run's must stay equal on all ranks
        self._solo, self._alone = (
            solo,
            _SoloContext(
                strategy, run, world.source, solo, world.health, (), world.send, world=world
            ),
        )
        self._audits = {shard: Audits(self._alone) for shard in world.dist.shards.mine}

    @property
    def is_auditing(self) -> bool:
        return any(one.is_auditing for one in self._audits.values())

    def begin(self) -> None:
        for audits in self._audits.values():
            audits.begin()

    def close(self) -> None:
        for check in self._audits.values():
            check.close()
        self._audits = {}

    # --- by itself ---------------------------------------------------------------------------------------------

    def take_step(self, batch: LocalBatch) -> tuple[TrainState, StepTotals, dict[str, Any]]:
        """Of the shard that the solo ``dist`` is set to, in as many passes as its audits ask for."""
        solo, alone, audits = self._solo, self._caught_up(), self._audits[self._solo.shard]
        solo.before_update, solo.way_back = audits.before_update, None
        while True:
            with solo.rules.set_aside():
                audits.before_step([batch])
            with suppress(StepRepeated):
                taken = alone.strategy.take_step(alone.run.state, solo, [batch], 0, lambda: 0)
                audits.after_step(taken[1])
                return taken
            solo.drop_step()

    def _caught_up(self) -> _SoloContext:
        run, own = self.context.run, self._alone.run
        own.state, own.course.schedules_itself = run.state, run.course.schedules_itself
        return self._alone
