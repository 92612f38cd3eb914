"""The step loop where a rank computes steps before it hears of the others.

A step that a rank has computed is **tentative** until the reports of all shards have come. Only then does it enter the run: its
metrics, its samples in the ledger, the end of an epoch. The ranks evaluate, save and part at **meetings**, where no step is
tentative. When a generation breaks, each rank gives up its tentative steps.
"""

from __future__ import annotations

import math
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from distroml.common import step_ranges
from distroml.errors import DistroMLError
from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.control.worker_side.link import Position
from distroml.runtime.training.batches.indexed import LocalBatch, Ranks
from distroml.runtime.training.batches.ledger import advance
from distroml.runtime.training.batches.loaded import LoadedBatches
from distroml.runtime.training.health.divergence.skipping import pass_over
from distroml.runtime.training.loop import lr_scheduling
from distroml.runtime.training.loop.evaluation.outcome import stop_reason
from distroml.runtime.training.loop.learning_rate import lr_metric
from distroml.runtime.training.loop.step_metrics import MAX_METRICS_OF_STEP, loss_in
from distroml.runtime.training.loop.take_step import take_step
from distroml.runtime.training.loop.training import Training
from distroml.runtime.training.step.metrics import as_metrics, first_of
from distroml.runtime.training.step.stop_request import take_stop
from distroml.runtime.training.strategies.asynchronous.checks import DecoupledChecks
from distroml.runtime.training.strategies.asynchronous.reports import (
    Requests,
    ShardReport,
    means_of,
)
from distroml.runtime.training.strategies.asynchronous.solo import SoloDist, SoloRanks, SoloRules
from distroml.runtime.training.strategies.asynchronous.spikes import (
    Screen,
    SpikeFound,
    TentativeSpikes,
)


@dataclass
class Tentative:
    """A step as this rank computed it."""

    step: int
    """Steps completed with it."""
    epoch: int
    ends_epoch: bool
    data: dict[str, Any]
    """``Run.data`` after it."""
    began_s: float
    data_s: float
    shards: dict[int, ShardReport] = field(default_factory=dict)
    """A skipped step has none."""
    lr: dict[str, float] = field(default_factory=dict)
    own_s: float = 0.0
    """What reading and computing took."""
    ended_at: float = 0.0


class DecoupledTraining(Training):
    """A subclass's ``_advance`` goes from one meeting to the next."""

    _solo: SoloDist
    _waited_s = 0.0
    _accepted = 0
    _own_checks: DecoupledChecks | None = None
    _spikes: TentativeSpikes | None = None
    _is_at_meeting = False

    def train(self) -> int:
        health, course = self.adapter.spec.health, self.run.course
        if not (health.on_divergence or health.skip_steps):
            # Those to come are of the job of init_from. Ranks of level 15 may be among these, and cannot skip.
            course.skips = step_ranges.until(course.skips, self.state.step)
        self._solo = SoloDist(self.dist, self.adapter, self.state, self._solo_rules())
        self._solo.on_drop = self._give_sign_of_life
        try:
            for check in self.checks:
                if isinstance(check, DecoupledChecks):
                    self._own_checks, self._spikes = check, check.spikes
                    check.attach(self._solo)
            return super().train()
        finally:
            self._solo.close()

    def position(self, *, evaluating: bool = False) -> Position:
        """A rank that waits for its tentative steps to be accepted, one after the other, does not hang."""
        position = super().position(evaluating=evaluating)
        return position._replace(signs_of_life=position.signs_of_life + self._accepted)

    def _solo_rules(self) -> SoloRules:
        return SoloRules(self.adapter.spec)

    def _advance(self) -> tuple[Requests, Requests]:
        """Train up to the next meeting, and return what this rank and all ranks request there.

        Raises:
            CollectiveBroken: a rank is gone; the run is at its last step that is not tentative.
            SpikeFound: likewise, on all ranks.
        """
        raise NotImplementedError

    def _step(self) -> int:
        self._is_at_meeting = True
        try:
            own, of_all = self._advance()
        except SpikeFound as found:
            assert self._spikes is not None
            if self._spikes.respond(found, self._save_and_wait):
                self._skips.add(found.spike.step)
            return 0
        self._settle_variables()
        self._follow_up(of_all.flags, of_all.save_request, busy=own.busy, any_busy=of_all.busy)
        return of_all.flags

    def _screen(self) -> Screen:
        """For the steps up to the next meeting."""
        return self._spikes.screen() if self._spikes else lambda step, shards: None

    def _requests(self) -> Requests:
        meeting = self._own_checks is not None and self._own_checks.needs_meeting
        if self.checkpointer is None:
            return Requests(self.flags(), waited_s=self._waited_s, meeting=meeting)
        busy = self.checkpointer.busy
        request = 0 if busy else self.save_request()
        return Requests(self.flags(), request, busy, self._waited_s, meeting)

    # --- by itself ---------------------------------------------------------------------------------------------

    def _readers(self) -> Ranks:
        if isinstance(self.source, LoadedBatches) and self.source.batches_per_epoch is None:
            raise DistroMLError(
                f"With the strategy '{self.adapter.spec.distributed.kind}' what build_dataloader returns needs a len(): the "
                "workers do not ask each other in each step whether the epoch is over."
            )
        return SoloRanks(self.dist.shards)

    def _read(self) -> tuple[Tentative, dict[int, LocalBatch]]:
        """Begin the next step: its batches, by logical shard."""
        self.dist.group.check()
        began_s, step = time.perf_counter(), self.state.step
        batches = self._batches(self._readers())
        first, data = batches[0], dict(self.source.values())
        data_s = time.perf_counter() - began_s
        if self._is_at_meeting and self._own_checks is not None:
            self._own_checks.meet(batches)
            began_s = time.perf_counter() - data_s
        self._is_at_meeting = False
        tentative = Tentative(step + 1, first.epoch, first.ends_epoch, data, began_s, data_s)
        return tentative, dict(zip(self.dist.shards.mine, batches, strict=True))

    def _pass_over(self) -> Tentative:
        """Skip the next step."""
        self.dist.group.check()
        began_s, step = time.perf_counter(), self.state.step
        epoch, ends_epoch = pass_over(self.source, step, self._readers())
        self.state.step, self.state.epoch = step + 1, epoch
        self.link.progress(self.position())
        data = dict(self.source.values())
        return Tentative(step + 1, epoch, ends_epoch, data, began_s, 0.0, ended_at=time.time())

    def _compute(self, tentative: Tentative, shard: int, batch: LocalBatch) -> None:
        """Run the whole of ``train_step`` for one shard, and step the scheduler."""
        solo, lr = self._solo, lr_metric(self.state)
        self._places = lr_scheduling.places(self.state.scheduler)
        solo.shard = shard
        if self._own_checks is None:
            self.run.state, totals, returned = take_step(self.adapter, self.state, solo, [batch])
        else:
            self.run.state, totals, returned = self._own_checks.take_step(batch)
        tentative.lr = lr if self._scheduler_moved() else lr_metric(self.state)
        if not self.run.course.schedules_itself:
            lr_scheduling.check_needs_no_loss(
                self.state.scheduler, self.adapter.spec.distributed.kind
            )
        self._move_scheduler(math.nan, self.state.step)
        returned, stop = take_stop(returned)
        loss = loss_in(returned) if self.adapter.spec.hyperparameters.accumulate == 1 else None
        returned.pop("loss", None)
        means = first_of(totals.metrics | as_metrics(returned, "train_step"), MAX_METRICS_OF_STEP)
        means["loss"] = totals.loss if loss is None else loss
        tentative.shards[shard] = ShardReport(
            batch.samples,
            batch.ids_digest,
            means,
            solo.options_digest,
            batch.ends_epoch,
            stop,
            batch.data_wait_s,
            totals.counted,
            totals.part,
            has_finite_gradients=totals.has_finite_gradients,
        )

    def _end(self, tentative: Tentative) -> None:
        """All of this rank's shards are computed. Its progress shows that it does not hang."""
        self.state.step, self.state.epoch = tentative.step, tentative.epoch
        tentative.own_s, tentative.ended_at = time.perf_counter() - tentative.began_s, time.time()
        if self._own_checks is not None:
            pace = self._own_checks.pace(tentative.data_s, tentative.own_s - tentative.data_s)
            tentative.shards = {at: replace(one, pace=pace) for at, one in tentative.shards.items()}
        self.link.progress(self.position())

    def _is_last(self, tentative: Tentative) -> bool:
        if self.total_steps is not None:
            return tentative.step >= self.total_steps
        epochs = self.adapter.spec.hyperparameters.epochs
        return tentative.ends_epoch and tentative.epoch + 1 >= epochs

    # --- once the others have reported -------------------------------------------------------------------------

    def _accept(
        self, tentative: Tentative, shards: Sequence[ShardReport], waited_s: float, of_all: Requests
    ) -> None:
        """Make a trained step part of the run."""
        run, step = self.run, tentative.step
        self._accept_place(tentative)
        if self.source.has_ids:
            run.ledger = advance(run.ledger, step, [one.ids for one in shards])
        if any(one.stop for one in shards):
            run.course.ended = run.course.ended or stop_reason("train_step", step)
        step_s, self._waited_s = tentative.own_s + waited_s, waited_s
        own_s = self._if_registered(max(one.data_wait_s for one in tentative.shards.values()))
        self.clock.add(step_s, tentative.data_s, waited_s, of_all.waited_s, own_s)
        means = means_of(shards)
        values = {"loss": means.pop("loss"), **first_of(means, MAX_METRICS_OF_STEP)}
        run.note(values)
        self.replicas.note_step(run, step)
        self._note_loss(step, values["loss"])
        throughput = sum(one.samples for one in shards) / step_s
        speed = {**tentative.lr, "step_time": step_s, "throughput": throughput}
        speed |= self._wait_metric(max(one.data_wait_s for one in shards))
        values = self._with_bytes(values | speed)
        self._report_metrics(MetricRecord(step, tentative.epoch, tentative.ended_at, values))
        if self._own_checks is not None:
            self._own_checks.accept(step, shards, any_busy=of_all.busy)

    def _accept_skipped(self, tentative: Tentative) -> None:
        self._accept_place(tentative)
        step, values = tentative.step, self._skips.complete(tentative.step)
        self._report_metrics(MetricRecord(step, tentative.epoch, tentative.ended_at, values))
        if self._spikes is not None:
            self._spikes.accept_skipped(step)

    def _accept_place(self, tentative: Tentative) -> None:
        run = self.run
        self._accepted += 1
        run.data = tentative.data
        if tentative.ends_epoch:
            run.course.epochs, run.course.epoch_step = tentative.epoch + 1, tentative.step

    def _go_back_to(self, step: int) -> None:
        """Put the place in the run back to the last step that was accepted."""
        self.source.recall(self.run.data)
        self.state.step, self.state.epoch = step, self.source.cursor(max(0, step - 1)).epoch
        if self._own_checks is not None:
            self._own_checks.go_back_to(step)
