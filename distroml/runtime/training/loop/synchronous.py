"""The stepper of all strategies whose ranks exchange gradients in every step."""

from __future__ import annotations

import time
from collections.abc import Sequence
from typing import Any

from distroml.runtime.control.messages import MetricRecord
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.health.divergence import skipping
from distroml.runtime.training.health.repeats.backup import has_own_step
from distroml.runtime.training.loop import lr_scheduling
from distroml.runtime.training.loop.evaluation.outcome import stop_reason
from distroml.runtime.training.loop.learning_rate import lr_metric
from distroml.runtime.training.loop.reporter import StepTimes
from distroml.runtime.training.loop.step_metrics import (
    EXPECTS_METRICS,
    HOLDS_METRICS,
    MetricExchange,
    StepMetrics,
)
from distroml.runtime.training.loop.training import Boundary, Stepper, StepResult, Training
from distroml.runtime.training.recovery.variables import VARIABLE_FLAGS
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.step.attempt import AttemptResult
from distroml.runtime.training.step.backward.passes import StepRequests
from distroml.runtime.training.step.observer import StepSkipped
from distroml.runtime.training.step.stop_request import EARLY_STOP, take_stop

_INTERNAL_FLAGS = VARIABLE_FLAGS | HOLDS_METRICS | EXPECTS_METRICS
"""The flags of a step that do not end the loop."""


class SynchronousStepper(Stepper):
    """Trains on one global batch at a time, which all ranks complete together."""

    def __init__(self, training: Training) -> None:
        super().__init__(training)
        may_differ = training.dist.world_size > 1 and has_own_step(training.adapter)
        self._metrics = MetricExchange(
            training.dist, may_differ=may_differ and arithmetic_flags.agrees_on_metrics()
        )
        self._scheduler_before: lr_scheduling.SchedulerPositions = ()
        self._lr: dict[str, float] = {}
        """The learning rate of the current step, as a metric."""
        self._own_loss: bool | None = None
        """The value of ``RunControl.own_loss`` that the previous step showed.

        A failure may have kept another rank from seeing it, so it takes effect only once the next step is complete.
        """

    def advance(self) -> Boundary | None:
        training, began_s = self.training, time.perf_counter()
        if training.next_step_is_skipped:
            return training.skip(
                skipping.pass_over(training.source, training.state.step, training.dist)
            )

        batches = training.read_batches(training.dist)
        read_s = time.perf_counter() - began_s
        for observer in training.observers:
            observer.after_reading(read_s)

        self._lr, previous_epoch = lr_metric(training.state), training.state.epoch
        self._scheduler_before = lr_scheduling.places(training.state.scheduler)
        requests = StepRequests(self._flags(), self._ready_to_save)
        try:
            attempt = training.runner.run(training.state, batches, training.observers, requests)
        except StepSkipped:
            return self._skip(batches[0], previous_epoch)
        totals = attempt.totals
        if attempt.was_withdrawn:
            if totals.flags & HOLDS_METRICS:
                self._report_held_metrics(training.state.step, training.state.epoch)
            training.end_before_step(totals.save_request)
            return None

        # From here on the step is complete, whatever becomes of the other ranks.
        result = self._record(attempt, batches[0])
        returned, stop = take_stop(attempt.returned)
        self._handle_stop_request(stop=stop, flags=totals.flags)
        boundary = Boundary(
            totals.flags & ~_INTERNAL_FLAGS, totals.save_request, attempt.is_busy, totals.any_busy
        )
        times = StepTimes(
            step_s=time.perf_counter() - began_s,
            read_s=read_s,
            waited_s=training.runner.context.waited_s,
            least_waited_s=totals.least_waited_s,
            data_wait_s=batches[0].data_wait_s,
            longest_data_wait_s=totals.data_wait_s,
        )
        can_wait = not totals.flags & EXPECTS_METRICS and self._metrics_can_wait(boundary)
        try:
            if totals.flags & HOLDS_METRICS:
                self._report_held_metrics(result.step - 1, previous_epoch)
        finally:  # a completed step is reported even if a rank was lost
            self._report(result, attempt, returned, batches, times, can_wait=can_wait)
        for observer in training.observers:
            observer.after_step(totals)
        return boundary

    def _flags(self) -> int:
        training = self.training
        flags = training.requested_flags() | self._metrics.flags
        flags |= training.variables.flags if training.variables else 0
        if (
            not training.has_stepped
            and self._metrics.may_hold
            and training.run.metrics.keys() != {"loss"}
        ):
            flags |= EXPECTS_METRICS
        return flags

    def _ready_to_save(self) -> int | None:
        """Return ``Training.ready_to_save``. This runs just before the update, so it also reads the learning rate."""
        if (
            self._scheduler_moved()
            and not self.training.runner.attempt.passes.exchanged_after_change
        ):
            self._lr = lr_metric(self.training.state)
        return self.training.ready_to_save()

    def _scheduler_moved(self) -> bool:
        """Return whether the user's code has stepped the scheduler since the step began."""
        return lr_scheduling.places(self.training.state.scheduler) != self._scheduler_before

    def _skip(self, batch: LocalBatch, previous_epoch: int) -> Boundary | None:
        """Skip the step for which an observer has just raised ``StepSkipped``."""
        training = self.training
        if self._metrics.may_hold:
            self._report_held_metrics(training.state.step, previous_epoch)
        for observer in training.observers:
            observer.before_skip(training.save_and_wait)
        training.skips.add(training.state.step + 1)
        return training.skip(skipping.SkippedBatch(batch.epoch, batch.ends_epoch))

    def _record(self, attempt: AttemptResult, batch: LocalBatch) -> StepResult:
        """Record a completed step in the run and advance the scheduler, without communicating with other ranks."""
        training, totals = self.training, attempt.totals
        training.run.state = attempt.state
        if self._own_loss is not None:
            training.run.control.own_loss = self._own_loss
        user_stepped = self._scheduler_moved()
        if not user_stepped:
            self._lr = lr_metric(training.state)
        result = training.complete_step(
            batch.epoch, ends_epoch=batch.ends_epoch, sample_ids=totals.ids
        )
        training.step_scheduler(totals.loss, result.step - 1, user_stepped=user_stepped)
        training.settle_variables(totals.flags)
        return result

    def _handle_stop_request(self, *, stop: bool, flags: int) -> None:
        """Record that ``train_step`` has asked to ``stop`` on this rank, or, by ``flags``, on any rank a step earlier."""
        control, step = self.training.run.control, self.training.state.step
        control.asked_to_end |= stop
        if stop and self.training.dist.world_size == 1:
            control.ended = stop_reason("train_step", step)
        elif flags & EARLY_STOP:  # a train_step without dist.backward, which could not be withdrawn
            control.ended = stop_reason("train_step", step - 1)

    # --- metrics -----------------------------------------------------------------------------------------------

    def _report(
        self,
        result: StepResult,
        attempt: AttemptResult,
        returned: Any,
        batches: Sequence[LocalBatch],
        times: StepTimes,
        *,
        can_wait: bool,
    ) -> None:
        """Report a step's metrics. They include the means of what ``train_step`` returned, unless a rank was lost."""
        training = self.training
        whole = training.dist.shards.most == training.adapter.spec.hyperparameters.accumulate == 1
        metrics = StepMetrics(attempt.totals, result.step, returned, attempt.counted, whole=whole)
        try:
            self._own_loss = metrics.add_returned(
                self._metrics, batches[-1].samples, training.run.control.own_loss, can_wait=can_wait
            )
        finally:
            training.note_loss(result.step, attempt.totals.loss + metrics.values.get("loss", 0.0))
            training.report(result, metrics.values, self._lr, batches[0].batch_samples, times)

    def _metrics_can_wait(self, boundary: Boundary) -> bool:
        """Return whether metrics may be held until the next step, because that follows this one directly."""
        training = self.training
        return self._metrics.may_hold and not (
            boundary.flags
            or training.evaluation_is_due()
            or training.save_is_due(asked=boundary.save_request > training.handled_request)
            or training.next_step_is_skipped
        )

    def _report_held_metrics(self, step: int, epoch: int) -> None:
        """Average the metrics that were held back after ``step``, and report them in a second record of that step."""
        if values := self._metrics.average_held():
            self.training.run.note(values)
            self.training.reporter.send_metrics(MetricRecord(step, epoch, time.time(), values))
