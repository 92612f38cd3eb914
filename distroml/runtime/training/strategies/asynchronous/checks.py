"""Health checks for ranks that take steps independently.

No other rank has the weights of such a step, so a rank recomputes it itself, before the update, if it is not finite or
an audit is due. That finds transient errors, but not one that a host makes in every pass. Slow ranks show up in the
step reports, and their shards are timed on other nodes at the next meeting (a point at which all ranks synchronize).
"""

from __future__ import annotations

import copy
from collections.abc import Sequence
from dataclasses import dataclass, replace

import msgspec

from distroml.model.jobs.health import Anomaly, Suspect
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.communication.stopwatch import Clock
from distroml.runtime.training.health.audits.check import Audits, may_audit
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.health.failures import guarded
from distroml.runtime.training.health.shard_results import ShardResult
from distroml.runtime.training.health.slow.check import SlowRanks
from distroml.runtime.training.health.trials import swapped_batches, trial
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.step.notes import Pace
from distroml.runtime.training.step.observer import StepObserver
from distroml.runtime.training.strategies.asynchronous.reports import ShardReport
from distroml.runtime.training.strategies.asynchronous.solo import SoloRunner
from distroml.runtime.training.strategies.asynchronous.spikes import TentativeSpikes


@dataclass(frozen=True, kw_only=True)
class _SoloContext(CheckContext):
    """A check context of one rank and one shard, which attributes its findings to this rank in the real group."""

    world: CheckContext

    def suspect(self, rank: int) -> Suspect:
        return self.world.suspect(self.world.group.rank)

    def report(self, anomaly: Anomaly) -> None:
        """Report an anomaly, and log it on this rank, since no other rank knows about it."""
        if self.world.group.rank:
            say(anomaly.reason)
        self.world.report(anomaly)


class DecoupledChecks(Check):
    """The audits, slow-rank detection and loss-spike detection of asynchronous strategies, run by ``DecoupledStepper``."""

    repeats_steps = False
    _solo: SoloRunner
    _alone: _SoloContext

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._audits: dict[int, Audits] = {}
        """The audits of each of this rank's logical shards."""
        self._slow: _SlowWorkers | None = None
        spec = context.strategy.spec
        self.spikes = (
            TentativeSpikes(context, confirms=may_audit(spec))
            if spec.health.on_divergence
            else None
        )

    def attach(self, solo: SoloRunner) -> None:
        """Set up the checks for steps that run on ``solo``."""
        world = self.context
        run = copy.copy(world.run)
        run.control = copy.copy(run.control)  # the run's must stay equal on all ranks
        self._solo = solo
        self._alone = _SoloContext(
            solo, run, world.source, world.effects, world.health, (), world.send, world=world
        )
        failed = world.health.failed_checks
        if "audits" not in failed:
            self._audits = {shard: Audits(self._alone) for shard in world.dist.shards.mine}
        if (
            world.group.world_size > 1
            and world.strategy.spec.health.slow_ranks != "off"
            and "slow_ranks" not in failed
        ):
            self._slow = _SlowWorkers(world, self._trial, solo.context.dist)

    @property
    def is_auditing(self) -> bool:
        return any(audits.is_auditing for audits in self._audits.values())

    def begin(self) -> None:
        for audits in self._audits.values():
            audits.begin()
        if self.spikes:
            self.spikes.responder.begin()
            self._solo.rules.probe.is_on |= self.spikes.responder.watches_gradients

    def close(self) -> None:
        for check in (*self._audits.values(), *filter(None, [self._slow])):
            check.close()
        if self._audits or self._slow:
            self._alone.backups.clear()
        self._audits, self._slow = {}, None

    # --- on this rank alone ------------------------------------------------------------------------------------

    def observers_of(self, shard: int) -> list[StepObserver]:
        """Return the observers for the next step of a logical shard."""
        backups = self._updated_solo_context().backups
        backups.clear()
        return [backups, self._audits[shard]] if shard in self._audits else []

    def go_back_to(self, step: int) -> None:
        """Rewind the audits after the tentative steps beyond ``step`` were discarded."""
        for audits in self._audits.values():
            audits.go_back_to(step)

    def pace(self, read_s: float, compute_s: float) -> Pace:
        """Return the timing of the step that has just finished, for slow-rank detection."""
        return self._slow.pace(read_s, compute_s) if self._slow else Pace()

    def _updated_solo_context(self) -> _SoloContext:
        """Return the solo context, updated to the run's current state."""
        run, own = self.context.run, self._alone.run
        own.state, own.control.schedules_itself = run.state, run.control.schedules_itself
        own.evaluated = run.evaluated
        return self._alone

    # --- on all ranks together ---------------------------------------------------------------------------------

    def accept(self, step: int, shards: Sequence[ShardReport], *, any_busy: bool) -> None:
        """Pass an accepted step to the spike and slow-rank checks. All ranks call this in the same order."""
        if self.spikes:
            self.spikes.accept(step, shards)
        if self._slow and not any_busy:  # writing a checkpoint slows a rank
            self._slow.accept(step, [report.pace for report in shards])

    def count_step(self) -> None:
        """Record a step that all ranks skip together at a synchronization point. Trained steps go through ``accept``."""
        if self.spikes:
            self.spikes.accept_skipped(self.context.run.state.step)

    @property
    def needs_meeting(self) -> bool:
        return self._slow is not None and self._slow.has_suspects

    def meet(self, batches: Sequence[LocalBatch]) -> None:
        """Run timing trials for suspected stragglers. All ranks must have the same weights, and ``batches`` of one
        step.
        """
        if self._slow:
            self._slow.meet(batches)

    def _trial(
        self, world: CheckContext, shards: Sequence[LocalBatch], places: Sequence[int], clock: Clock
    ) -> list[ShardResult]:
        """Run ``trials.trial`` on each shard separately, without a gradient exchange, and gather the results."""
        solo, alone, own_results = self._solo, self._updated_solo_context(), []
        swapped = swapped_batches(world, shards, places)
        for place, batch in zip(world.dist.shards.mine, swapped, strict=True):
            own = [replace(batch, batch_samples=max(1, batch.samples))]
            solo.select_shard(place if batch.shard is None else batch.shard)
            alone.backups.clear()
            with solo.rules.set_aside():
                alone.backups.plan(own)
            results = trial(alone, own, [0], clock)
            own_results += [
                msgspec.structs.replace(result, rank=world.group.rank) for result in results
            ]
        of_ranks = gather_values(world.group, own_results, list[ShardResult])
        if sum(map(len, of_ranks)) < len(places):
            return []
        return sorted(
            (result for of_rank in of_ranks for result in of_rank), key=lambda result: result.shard
        )


@guarded("slow_ranks", ("meet",))
class _SlowWorkers(SlowRanks):
    """Straggler detection for asynchronous workers. All timing trials run at one synchronization point."""

    @property
    def has_suspects(self) -> bool:
        return self._examination is not None

    def pace(self, read_s: float, compute_s: float) -> Pace:
        return self._pace_of(0.0, read_s, compute_s, 0.0)

    def accept(self, step: int, of_shards: Sequence[Pace]) -> None:
        """Record a step's timings, counting each shard's lead over the slowest as time that it will spend waiting."""
        if not self.has_suspects:
            longest_s, self._step = max(pace.own_s for pace in of_shards), step
            self._watch_step([pace._replace(waited_s=longest_s - pace.own_s) for pace in of_shards])

    def meet(self, batches: Sequence[LocalBatch]) -> None:
        while self._examination is not None:
            self._take_round(self._examination, batches)
