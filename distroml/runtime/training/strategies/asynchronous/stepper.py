"""The base stepper for strategies in which a rank computes steps before it has the other ranks' results.

A step that a rank has computed is **tentative** until the reports of all shards have arrived. Only then does the run
record its metrics, its consumed samples and the end of an epoch. The ranks evaluate, save and stop at **meetings**,
synchronization points at which no step is tentative. When a generation fails, each rank discards its tentative steps.
"""

from __future__ import annotations

import math
import time
from abc import abstractmethod
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from distroml.common import step_ranges
from distroml.errors import DistroMLError
from distroml.runtime.training.batches.indexed import LocalBatch, Ranks
from distroml.runtime.training.batches.loaded import LoadedBatches
from distroml.runtime.training.communication.metrics import as_metrics, first_of
from distroml.runtime.training.health.divergence.skipping import pass_over
from distroml.runtime.training.loop import lr_scheduling
from distroml.runtime.training.loop.evaluation.outcome import stop_reason
from distroml.runtime.training.loop.learning_rate import lr_metric
from distroml.runtime.training.loop.reporter import StepTimes
from distroml.runtime.training.loop.step_metrics import MAX_METRICS_OF_STEP, loss_in
from distroml.runtime.training.loop.training import Boundary, Stepper, StepResult, Training
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.stop_request import take_stop
from distroml.runtime.training.strategies.asynchronous.checks import DecoupledChecks
from distroml.runtime.training.strategies.asynchronous.reports import (
    Requests,
    ShardReport,
    means_of,
)
from distroml.runtime.training.strategies.asynchronous.solo import SoloRanks, SoloRules, SoloRunner
from distroml.runtime.training.strategies.asynchronous.spikes import (
    Screen,
    SpikeFound,
    TentativeSpikes,
)


@dataclass
class Tentative:
    """A step that this rank has computed, but that is not yet part of the run."""

    step: int
    """The number of completed steps, including this one."""
    epoch: int
    ends_epoch: bool
    data: dict[str, Any]
    """The value of ``Run.data`` after this step."""
    began_s: float
    data_s: float
    shards: dict[int, ShardReport] = field(default_factory=dict)
    """The report of each of this rank's logical shards; empty for a skipped step."""
    lr: dict[str, float] = field(default_factory=dict)
    own_s: float = 0.0
    """The time spent reading and computing."""
    ended_at: float = 0.0


class DecoupledStepper(Stepper):
    """The base class of steppers whose ranks compute steps independently between synchronization points."""

    def __init__(self, training: Training) -> None:
        super().__init__(training)
        self.spec, self.dist = training.adapter.spec, training.dist
        health, control = self.spec.health, training.run.control
        if not (health.on_divergence or health.skip_steps):
            # Future skips come from the job of init_from. Ranks of level 15 may take part, and cannot skip.
            control.skips = step_ranges.until(control.skips, self.state.step)
        self._solo = SoloRunner(training.runner, self.state, self._solo_rules())
        self._solo.add_observer(training.reporter)
        self._waited_s, self._is_at_meeting = 0.0, False
        self._own_checks: DecoupledChecks | None = None
        self._spikes: TentativeSpikes | None = None
        for observer in training.observers:
            if isinstance(observer, DecoupledChecks):
                self._own_checks, self._spikes = observer, observer.spikes
                observer.attach(self._solo)

    @property
    def state(self) -> TrainState:
        return self.training.state

    def advance(self) -> Boundary | None:
        self._is_at_meeting = True
        try:
            own, agreed = self._train_until_meeting()
        except SpikeFound as found:
            assert self._spikes is not None
            if self._spikes.respond(found, self.training.save_and_wait):
                self.training.skips.add(found.spike.step)
            return None
        self.training.settle_variables()
        return Boundary(agreed.flags, agreed.save_request, own.busy, agreed.busy)

    def close(self) -> None:
        self._solo.close()

    def _solo_rules(self) -> SoloRules:
        return SoloRules(self.spec)

    @abstractmethod
    def _train_until_meeting(self) -> tuple[Requests, Requests]:
        """Train up to the next synchronization point, and return this rank's requests and those of all ranks combined.

        After either error, the run is at the last step that it has accepted.

        Raises:
            CollectiveBroken: a rank was lost.
            SpikeFound: a step had a loss spike. All ranks raise this.
        """

    def _screen(self) -> Screen:
        """Return the loss-spike check for the steps up to the next synchronization point."""
        return self._spikes.screen() if self._spikes else lambda step, shards: None

    def _requests(self) -> Requests:
        meeting = self._own_checks is not None and self._own_checks.needs_meeting
        ready = self.training.ready_to_save()
        return Requests(self.training.flags(), ready or 0, ready is None, self._waited_s, meeting)

    # --- on this rank alone ------------------------------------------------------------------------------------

    def _readers(self) -> Ranks:
        if (
            isinstance(self.training.source, LoadedBatches)
            and self.training.source.batches_per_epoch is None
        ):
            raise DistroMLError(
                f"With the strategy '{self.spec.distributed.kind}' what build_dataloader returns needs a len(): the "
                "workers do not ask each other in each step whether the epoch is over."
            )
        return SoloRanks(self.dist.shards)

    def _read(self) -> tuple[Tentative, dict[int, LocalBatch]]:
        """Start the next tentative step, and return it with its batches by logical shard."""
        self.dist.group.check()
        began_s, step = time.perf_counter(), self.state.step
        batches = self.training.read_batches(self._readers())
        first, data = batches[0], dict(self.training.source.values())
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
        epoch, ends_epoch = pass_over(self.training.source, step, self._readers())
        self.state.step, self.state.epoch = step + 1, epoch
        self.training.reporter.send_position()
        data = dict(self.training.source.values())
        return Tentative(step + 1, epoch, ends_epoch, data, began_s, 0.0, ended_at=time.time())

    def _compute(self, tentative: Tentative, shard: int, batch: LocalBatch) -> None:
        """Run the whole of ``train_step`` for one shard, and step the scheduler."""
        solo, lr = self._solo, lr_metric(self.state)
        scheduler_before = lr_scheduling.places(self.state.scheduler)
        solo.select_shard(shard)
        observers = self._own_checks.observers_of(shard) if self._own_checks else ()
        attempt = solo.run(self.state, [batch], observers)
        self.training.run.state, totals = attempt.state, attempt.totals
        for observer in observers:
            observer.after_step(totals)
        user_stepped = lr_scheduling.places(self.state.scheduler) != scheduler_before
        tentative.lr = lr if user_stepped else lr_metric(self.state)
        if not self.training.run.control.schedules_itself:
            lr_scheduling.check_needs_no_loss(self.state.scheduler, self.spec.distributed.kind)
        self.training.step_scheduler(math.nan, self.state.step, user_stepped=user_stepped)
        returned, stop = take_stop(attempt.returned)
        loss = loss_in(returned) if self.spec.hyperparameters.accumulate == 1 else None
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
        """Finish a tentative step once all local shards are computed, and report progress to rule out a hang."""
        self.state.step, self.state.epoch = tentative.step, tentative.epoch
        tentative.own_s, tentative.ended_at = time.perf_counter() - tentative.began_s, time.time()
        if self._own_checks is not None:
            pace = self._own_checks.pace(tentative.data_s, tentative.own_s - tentative.data_s)
            tentative.shards = {
                at: replace(report, pace=pace) for at, report in tentative.shards.items()
            }
        self.training.reporter.send_position()

    def _is_last(self, tentative: Tentative) -> bool:
        if self.training.total_steps is not None:
            return tentative.step >= self.training.total_steps
        epochs = self.spec.hyperparameters.epochs
        return tentative.ends_epoch and tentative.epoch + 1 >= epochs

    # --- once the others have reported -------------------------------------------------------------------------

    def _accept(
        self, tentative: Tentative, shards: Sequence[ShardReport], waited_s: float, of_all: Requests
    ) -> None:
        """Make a trained step part of the run."""
        training, control, step = self.training, self.training.run.control, tentative.step
        result = self._record(tentative, [shard.ids for shard in shards])
        if any(shard.stop for shard in shards):
            control.ended = control.ended or stop_reason("train_step", step)
        self._waited_s = waited_s
        times = StepTimes(
            step_s=tentative.own_s + waited_s,
            read_s=tentative.data_s,
            waited_s=waited_s,
            least_waited_s=of_all.waited_s,
            data_wait_s=max(shard.data_wait_s for shard in tentative.shards.values()),
            longest_data_wait_s=max(shard.data_wait_s for shard in shards),
        )
        means = means_of(shards)
        means = {"loss": means.pop("loss"), **first_of(means, MAX_METRICS_OF_STEP)}
        training.note_loss(step, means["loss"])
        training.report(result, means, tentative.lr, sum(shard.samples for shard in shards), times)
        if self._own_checks is not None:
            self._own_checks.accept(step, shards, any_busy=of_all.busy)

    def _accept_skipped(self, tentative: Tentative) -> None:
        self.training.report_skipped(self._record(tentative, None))
        if self._spikes is not None:
            self._spikes.accept_skipped(tentative.step)

    def _record(
        self, tentative: Tentative, sample_ids: Sequence[tuple[float, float]] | None
    ) -> StepResult:
        result = StepResult(
            tentative.step,
            tentative.epoch,
            tentative.ends_epoch,
            tentative.data,
            tentative.ended_at,
            sample_ids,
        )
        self.training.record(result)
        # A rank that waits while its tentative steps are accepted, one after the other, does not hang.
        self.training.reporter.count_sign_of_life()
        return result

    def _go_back_to(self, step: int) -> None:
        """Rewind the data position, the step counter and the checks to ``step``, the last accepted step."""
        self.training.source.recall(self.training.run.data)
        self.state.step, self.state.epoch = (
            step,
            self.training.source.cursor(max(0, step - 1)).epoch,
        )
        if self._own_checks is not None:
            self._own_checks.go_back_to(step)
