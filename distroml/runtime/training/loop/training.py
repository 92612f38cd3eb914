"""The training loop of one generation: take steps, record them, and evaluate and save between them.

A ``Stepper`` takes the steps. Each step consumes exactly one batch of the data order, and all ranks leave the loop at
the same step boundary.
"""

from __future__ import annotations

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import closing, nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from typing import NamedTuple

from distroml.common.step_ranges import Ranges
from distroml.model.jobs.saved import is_periodic
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.control.messages import MAX_METRIC_NAMES, MetricRecord
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.data_waits import WaitMeter
from distroml.runtime.control.worker_side.link import ControlLink
from distroml.runtime.training.batches.indexed import BatchSource, LocalBatch, Ranks
from distroml.runtime.training.batches.ledger import advance
from distroml.runtime.training.checkpointing.awaited_save import AwaitedSave
from distroml.runtime.training.checkpointing.checkpointer import Checkpointer
from distroml.runtime.training.communication.metrics import as_metrics, first_of
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.health.divergence import skipping
from distroml.runtime.training.health.fingerprint import verifying
from distroml.runtime.training.loop import lr_scheduling
from distroml.runtime.training.loop.evaluation.best_checkpoints import saves_best
from distroml.runtime.training.loop.evaluation.isolation import isolated
from distroml.runtime.training.loop.evaluation.outcome import (
    best_after,
    judge,
    stop_reason,
    warn_of_best_metric,
    warn_of_loss,
)
from distroml.runtime.training.loop.finiteness import finite_check, scales_loss
from distroml.runtime.training.loop.reporter import ProgressReporter, StepTimes
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.step_runner import StepRunner
from distroml.runtime.training.recovery import late_buffers
from distroml.runtime.training.recovery.drift.replicas import ALIGN_EVERY_N_STEPS, Replicas
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.recovery.variables import VariableSync
from distroml.runtime.training.state import lr_schedule
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.modules.precision import computing_in
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.step.observer import StepObserver
from distroml.runtime.training.step.stop_request import EARLY_STOP, take_stop
from distroml.spec.frameworks.fine_tunes import schedule
from distroml.spec.health import given_skips


@dataclass(frozen=True)
class StepResult:
    """A step that all ranks have completed or skipped."""

    step: int
    """The number of steps completed with this one."""
    epoch: int
    ends_epoch: bool
    data: dict[str, object]
    """The position of the batch source after this step, for ``Run.data``."""
    ended_at: float
    sample_ids: Sequence[tuple[float, float]] | None
    """A digest of each logical shard's sample ids; None for a skipped step."""


class Boundary(NamedTuple):
    """The stop and checkpoint requests that the ranks have agreed on after a step."""

    flags: int = 0
    """Requests to leave the loop, such as ``STOP``."""
    save_request: int = 0
    """The newest checkpoint request that all ranks are ready to serve."""
    is_busy: bool = False
    """Whether this rank is still writing an earlier checkpoint."""
    any_busy: bool = False
    """Whether any rank is still writing an earlier checkpoint."""


class Stepper(ABC):
    """Runs the steps between two synchronization points of the ranks.

    These are one synchronous step, a round of local SGD, or a series of pushes to parameter servers.
    """

    def __init__(self, training: Training) -> None:
        self.training = training

    @abstractmethod
    def advance(self) -> Boundary | None:
        """Train up to the next synchronization point, and return the requests that the ranks agreed on there.

        The result is None if the step was rolled back. Each step is recorded as soon as it is final, so that it still
        counts if a rank is lost before the ranks synchronize.

        Raises:
            CollectiveBroken: a rank was lost. The run is at the last step that was recorded.
        """

    def finish(self) -> None:  # noqa: B027
        """Wait for background work when the loop ends without an error."""

    def close(self) -> None:  # noqa: B027
        """Release resources, however the loop ends."""


@dataclass
class Training:
    """One rank's training loop during one generation."""

    runner: StepRunner
    run: Run
    source: BatchSource
    link: ControlLink
    checkpointer: Checkpointer | None
    total_steps: int | None
    """The number of the last step; None if the data has no length, so that ``hyperparameters.epochs`` decides."""
    flags: Callable[[], int]
    """A callback that returns the agent's requests for this rank's next step boundary, such as ``STOP``."""
    first_boundary: Boundary = Boundary()
    """The requests that the ranks agreed on during recovery, for the step from which they resume."""
    save_request: Callable[[], int] = lambda: 0
    """Returns the newest checkpoint request that this rank has received."""
    on_first_step: Callable[[], None] = lambda: None
    data_waits: WaitMeter = field(default_factory=WaitMeter)
    replicas: Replicas = field(default_factory=Replicas)
    observers: Sequence[StepObserver] = ()
    logged_skips: Ranges = ()
    """The steps that the replicated log tells this run to skip."""
    skips: skipping.Skips = field(init=False)

    def __post_init__(self) -> None:
        self.strategy, self.dist = self.runner.strategy, self.runner.context.dist
        self.adapter = self.strategy.adapter
        self.reporter = ProgressReporter(
            self.link, self.run, self.runner.context, self.total_steps, self.data_waits
        )
        self.runner.add_observer(self.reporter)
        self.variables: VariableSync | None = None
        """Keeps the variables of the user's code recoverable; None for the runtime's own adapters."""
        self.handled_request = 0
        """The newest checkpoint request that the ranks have agreed to serve."""
        self.has_stepped = self._has_evaluated = False
        spec, batches = self.adapter.spec, self.source.batches_per_epoch
        self.evaluation_frequency = schedule.evaluation_frequency(spec, batches)
        self._saves = schedule.save_frequency(spec, batches)
        self._saves_best, self._saves_milestones = saves_best(spec), schedule.saves_milestones(spec)
        self._withdrawal_reason = ""
        """The reason why the run had ended before the last step that was attempted.

        Another rank may have left that step without learning this, so it is not part of the run's state. The request to
        stop is, and the ranks derive the reason again when they next synchronize.
        """

    @property
    def state(self) -> TrainState:
        return self.run.state

    @property
    def ended_early(self) -> str:
        """The reason why the run is over before its last step, or an empty string."""
        return "" if self._at_last_step else self._withdrawal_reason or self.run.control.ended

    def train(self, stepper: Stepper) -> int:
        """Train until the run ends and return 0, or return the flags that stopped the loop earlier."""
        with closing(stepper):
            self._begin()
            try:
                flags = self._loop(stepper)
            except CollectiveBroken:
                if self.variables:
                    self.variables.undo()
                raise
        stepper.finish()
        return flags

    def _loop(self, stepper: Stepper) -> int:
        for observer in self.observers:
            observer.begin()
        self._catch_up()
        flags = self.first_boundary.flags
        while not flags and not self._is_over:
            if (boundary := stepper.advance()) is not None:
                self._between_steps(boundary)
                flags = boundary.flags
            self.note_first_step()
        self.before_handing_on()
        return 0 if self._is_over else flags

    def _between_steps(self, boundary: Boundary) -> None:
        """Run the health checks, the evaluation and the checkpoint that are due at a synchronization point."""
        began_s = time.perf_counter()
        asked = boundary.save_request > self.handled_request
        ends = bool(boundary.flags) or self._is_over
        if self.variables:
            self.variables.after_step()
        for observer in self.observers:
            observer.between_steps()
        if self.alignment_is_due():
            self._align()
        evaluates = self.evaluation_is_due()
        may_save = self.save_is_due(asked=asked) or (evaluates and self._saves_best)
        # A strategy that keeps copies for recovery may renew them here.
        with self.reporter.taking_long() if self.strategy.kept else nullcontext():
            self.strategy.after_step(self.run, lasting=ends or may_save)
        if evaluates:
            self._evaluate()
        self.handled_request = max(self.handled_request, boundary.save_request)
        if not boundary.flags and not self._is_over:
            self._save_if_due(boundary, asked=asked)
        self.reporter.measure_pause(time.perf_counter() - began_s)

    # --- the start of a generation -----------------------------------------------------------------------------

    def _begin(self) -> None:
        """Set up the generation: determine the steps to skip, align drifted replicas, and load the user's variables."""
        if lr_scheduling.is_stepped_by(self.adapter, self.state.scheduler):
            self.run.control.schedules_itself = True
        spec, log = self.adapter.spec, say if self.dist.rank == 0 else lambda text: None
        self.skips = skipping.Skips(self.run, given_skips(spec), self.logged_skips, log)
        if spec.health.on_divergence is None:  # the job of init_from may have set it
            self.run.control.spikes = None
        with self.reporter.taking_long() if self.replicas.have_drifted else nullcontext():
            self.replicas.begin(self.strategy, self.run)
        if (step := self.run.control.losses.first_step) is not None:
            self.reporter.send_position()
            if self.dist.rank == 0:  # the previous rank 0 may have been lost before it warned
                warn_of_loss(step)
        if places := places_of(self.state.model):
            self.variables = VariableSync(self.run.variables, places, self.runner.context)
            self.runner.add_observer(self.variables)
            self.variables.begin(self.state)
        else:
            self.run.variables.arrived = None

    def _catch_up(self) -> None:
        """Redo the evaluation and the checkpoint of the step from which the generation resumes, if they were interrupted."""
        if self.state.step > 0 and self.evaluation_is_due():
            self._evaluate()
        # Ranks that are about to stop save at the end, and those that move save in the next generation.
        if not self.first_boundary.flags and self.state.step > 0 and not self._is_over:
            self._save_if_due(self.first_boundary)

    # --- for steppers: before a step ---------------------------------------------------------------------------

    @property
    def next_step_is_skipped(self) -> bool:
        return self.state.step + 1 in self.skips

    def read_batches(self, ranks: Ranks) -> list[LocalBatch]:
        """Read this rank's logical shards of the next step."""
        batches = self.source.at(self.state.step, ranks)
        waited_s = self.reporter.measure_data_wait()
        return [replace(batch, data_wait_s=waited_s) for batch in batches] if waited_s else batches

    def requested_flags(self) -> int:
        """Return what the agent and the user's code on this rank ask for the next step boundary."""
        return self.flags() | EARLY_STOP * self.run.control.asked_to_end

    def ready_to_save(self) -> int | None:
        """Return the newest checkpoint request that this rank could serve, or None while it writes an earlier shard."""
        if self.checkpointer is None:
            return 0
        return None if self.checkpointer.busy else self.save_request()

    # --- for steppers: after a step ----------------------------------------------------------------------------

    def record(self, result: StepResult) -> None:
        """Update the run's data position, epoch count and digest of consumed samples for a step. Uses no collective."""
        run = self.run
        run.data = result.data
        if result.ends_epoch:
            run.control.epochs, run.control.epoch_step = result.epoch + 1, result.step
        if result.sample_ids is not None:
            self.replicas.note_step(run, result.step)
            if self.source.has_ids:
                run.ledger = advance(run.ledger, result.step, result.sample_ids)

    def complete_step(
        self,
        epoch: int,
        *,
        ends_epoch: bool,
        sample_ids: Sequence[tuple[float, float]] | None = None,
    ) -> StepResult:
        """Advance the state by a step that all ranks took together, and record it."""
        state = self.state
        state.step, state.epoch = state.step + 1, epoch
        result = StepResult(
            state.step, epoch, ends_epoch, dict(self.source.values()), time.time(), sample_ids
        )
        self.record(result)
        for observer in self.observers:
            observer.count_step()
        return result

    def report(
        self,
        result: StepResult,
        means: dict[str, float],
        lr: dict[str, float],
        samples: int,
        times: StepTimes,
    ) -> None:
        """Store a trained step's means over the global batch, and send them with its learning rate and speed."""
        self.run.note(means)
        metrics = self.reporter.measure_step(means | lr, samples, times)
        self.reporter.send_metrics(
            MetricRecord(result.step, result.epoch, result.ended_at, metrics)
        )

    def report_skipped(self, result: StepResult) -> None:
        """Add a step to the run's skipped ones, and send their count."""
        metrics = self.skips.complete(result.step)
        self.reporter.send_metrics(
            MetricRecord(result.step, result.epoch, result.ended_at, metrics)
        )

    def note_loss(self, step: int, loss: float) -> None:
        """Track since which step the loss has not been finite, and warn once."""
        control, before = self.run.control, self.run.control.losses
        if math.isfinite(loss) and before.since_step is None:
            return
        control.losses = before.after(step, loss, is_scaled=scales_loss(self.adapter, self.state))
        if self.dist.rank == 0 and control.losses.first_step != before.first_step:
            warn_of_loss(control.losses.first_step)

    def step_scheduler(self, loss: float, steps_before: int, *, user_stepped: bool) -> None:
        """Step the learning-rate scheduler, unless the user's code does that."""
        if user_stepped:
            self._leave_scheduler(steps_before)
            if not lr_scheduling.is_declared(self.adapter):
                lr_scheduling.check_ranks_step_alike(self.state.scheduler, self.dist.shards.count)
        elif not self.run.control.schedules_itself:
            lr_schedule.advance(self.state.scheduler, loss)

    def _leave_scheduler(self, steps_moved: int) -> None:
        """Stop stepping the scheduler, because the user's code has stepped it."""
        if not self.run.control.schedules_itself:
            lr_scheduling.check_first_call(steps_moved - self.skips.count_until(steps_moved))
        self.run.control.schedules_itself = True

    def settle_variables(self, flags: int = 0) -> None:
        """Commit the user's variables after a completed step. Call this before anything that needs another rank."""
        if self.variables:
            self.variables.end_step(flags)

    def note_first_step(self) -> None:
        """Call ``on_first_step``, once in a generation."""
        if not self.has_stepped:
            self.has_stepped = True
            self.on_first_step()

    def skip(self, passed: skipping.SkippedBatch) -> Boundary | None:
        """Skip the next step on all ranks together. Return None if the run turns out to be over before it."""
        own_flags, ready = self.requested_flags(), self.ready_to_save()
        flags, save_request, any_busy = skipping.exchange_requests(
            self.strategy.rank_context.group, own_flags, ready
        )
        if flags & EARLY_STOP:
            self.end_before_step(save_request)
            return None
        self.strategy.skip_step(self.state)
        # From here on the step is complete, whatever becomes of the other ranks.
        result = self.complete_step(passed.epoch, ends_epoch=passed.ends_epoch)
        self.settle_variables()
        self.report_skipped(result)
        return Boundary(flags, save_request, ready is None, any_busy)

    def end_before_step(self, save_request: int) -> None:
        """End the run at the current step, after which ``train_step`` had asked to stop on some rank."""
        self.handled_request = max(self.handled_request, save_request)
        self.run.control.asked_to_end = True
        self._withdrawal_reason = stop_reason("train_step", self.state.step)
        self._evaluate()

    # --- what is due -------------------------------------------------------------------------------------------

    @property
    def _at_last_step(self) -> bool:
        if self.total_steps is not None:
            return self.state.step >= self.total_steps
        return self.run.control.epochs >= self.adapter.spec.hyperparameters.epochs

    @property
    def _is_over(self) -> bool:
        return self._at_last_step or bool(self.ended_early)

    @property
    def _previous_meeting(self) -> int:
        """The last step before this one after which the ranks could evaluate and save."""
        every = self.strategy.steps_per_round
        return max(0, self.state.step - 1) // every * every

    def has_reached(self, every_n_steps: int) -> bool:
        """Return whether a multiple of ``every_n_steps`` has been reached since the previous synchronization point."""
        return self.state.step // every_n_steps > self._previous_meeting // every_n_steps

    def is_due(self, frequency: schedule.Frequency) -> bool:
        return frequency.is_due(self._previous_meeting, self.state.step)

    def alignment_is_due(self) -> bool:
        return self.replicas.drift and self.has_reached(ALIGN_EVERY_N_STEPS)

    def evaluation_is_due(self) -> bool:
        step = self.state.step
        if self._is_over:
            return True
        if self.evaluation_frequency is not None:
            return self.is_due(self.evaluation_frequency)
        if self.source.batches_per_epoch:
            return self.source.cursor(step).batch < step - self._previous_meeting
        return self.run.control.epoch_step > self._previous_meeting

    def save_is_due(self, *, asked: bool) -> bool:
        return self.checkpointer is not None and (asked or self.is_due(self._saves))

    def _save_is_required(self) -> bool:
        """Return whether this step's checkpoint is a result of the job, which no later one can replace."""
        if self._saves_best and any(
            score.step == self.state.step for score in self.run.control.best
        ):
            return True
        return self._saves_milestones and self.is_due(self._saves)

    # --- alignment, evaluation and checkpoints -----------------------------------------------------------------

    def _align(self) -> None:
        with self.reporter.taking_long():
            self.replicas.align(self.strategy, self.run)

    def _evaluate(self) -> None:
        """Evaluate the model and record the results, unless an evaluation at this step has already completed."""
        run, step = self.run, self.state.step
        if run.evaluated >= step:
            return
        self.reporter.send_position(evaluating=True)
        self.strategy.refresh(self.state)
        seed_all(self.adapter.spec.seed, "evaluate", step)
        before = lr_scheduling.places(self.state.scheduler)
        spec = self.adapter.spec
        with isolated(self.state), computing_in(spec.precision, self.dist.device.type):
            returned, stop = take_stop(self.strategy.evaluate(self.state, self.dist))
            found = as_metrics(returned, "evaluate")
            stopping, ended = judge(spec, run, self.dist, found, stop=stop)
            values = first_of(found, MAX_METRIC_NAMES)
            best = best_after(spec, run, self.dist, values) if self._saves_best else ()
        if lr_scheduling.places(self.state.scheduler) != before:
            self._leave_scheduler(step)
        run.evaluated, run.control.stopping, run.control.best = step, stopping, best
        run.control.ended = run.control.ended or ended
        if self.dist.rank == 0 and (self._is_over or not self._has_evaluated):
            warn_of_best_metric(spec, run.metrics | values, step)
        self._has_evaluated = True
        if values:
            run.note(values)
            if self._saves_best:
                run.measured_at = run.measured_at | dict.fromkeys(values, step)
            self.reporter.send_metrics(MetricRecord(step, self.state.epoch, time.time(), values))
        else:
            self.reporter.send_position()
        if self.variables:
            self.variables.after_evaluation()

    def _save_if_due(self, boundary: Boundary, *, asked: bool = False) -> None:
        """Start a checkpoint of this step if one is due, or was explicitly requested (``asked``).

        An optional checkpoint is skipped while any rank is still writing an earlier one, and that rank reports the
        skip. One that ``keep_every_n_steps`` keeps waits for those ranks instead. A required checkpoint is waited for
        until its commit.
        """
        step, checkpointer, is_required = (
            self.state.step,
            self.checkpointer,
            self._save_is_required(),
        )
        if checkpointer is None or not (is_required or self.save_is_due(asked=asked)):
            return
        if self.replicas.drift:
            # Align even if the checkpoint is skipped, so that disk speed cannot change the result.
            self._align()
        awaited = AwaitedSave(
            checkpointer, self.dist.group, self.dist.all_gather, self.reporter.send_sign_of_life
        )
        is_kept = is_periodic(step, self.adapter.spec.checkpointing)
        if is_required:
            awaited.run(step, partial(self._begin_save, checkpointer))
        elif not boundary.any_busy or (is_kept and awaited.wait_for_writers()):
            self._begin_save(checkpointer)
        elif boundary.is_busy:
            checkpointer.leave_out(step)

    def _begin_save(self, checkpointer: Checkpointer) -> None:
        step = self.state.step
        self.before_handing_on()
        self.strategy.before_saving(self.state)
        blob, cursor = self._to_save(), self.source.cursor(step)
        pieces = self.strategy.owned(self.state)
        checkpointer.save(blob, step, cursor, self.handled_request, pieces, self._copy_check())

    def save_and_wait(self) -> None:
        """Save a checkpoint and wait for its commit, because nothing is committed once the job has failed."""
        if self.checkpointer is None or self.state.step == 0:
            return
        group = self.strategy.rank_context.group
        with self.reporter.taking_long():
            is_durable = self._save_last() is not None
            group.wait_for_slowest()
            if all(gather_values(group, is_durable, bool)):
                self.checkpointer.wait_for_commit(self.state.step, group.check)

    def save_last(self, retry_check: Callable[[], None] | None = None) -> int | None:
        """Bring the ranks to one final state, save it, and return its step.

        Return None if checkpoints are off or the save was abandoned. ``retry_check`` is passed to
        ``Checkpointer.save_last``.
        """
        losses = self.run.control.losses
        if self.dist.rank == 0 and losses.at_the_end != losses.first_step:
            warn_of_loss(losses.at_the_end)
        return self._save_last(retry_check)

    def _save_last(self, retry_check: Callable[[], None] | None = None) -> int | None:
        late_buffers.take_from_first_rank(self.strategy, self.state)
        if self.replicas.differ_at_the_end:
            self.replicas.align(self.strategy, self.run)
            self.before_handing_on()
        if self.checkpointer is None:
            return None
        self.strategy.before_saving(self.state)
        return self.checkpointer.save_last(
            self._to_save(),
            self.state.step,
            self.source.cursor(self.state.step),
            self.handled_request,
            pieces=self.strategy.owned(self.state),
            is_finite=self._copy_check(),
            retry_check=retry_check,
        )

    def before_handing_on(self) -> None:
        """Have the observers verify the state before it becomes a checkpoint or the result."""
        for observer in self.observers:
            observer.before_handing_on()
        if self.checkpointer is not None:
            self.checkpointer.is_audited = any(observer.is_auditing for observer in self.observers)

    def _copy_check(self) -> Callable[[TensorBytes], bool]:
        """Return the function with which the checkpoint writer tests whether a tensor is finite.

        The function raises if a copied tensor no longer matches the fingerprint that the ranks have verified.
        """
        verified = {
            name: fingerprint
            for observer in self.observers
            for name, fingerprint in observer.fingerprints().items()
        }
        return verifying(verified, finite_check(self.state, self.run.control.losses))

    def _to_save(self) -> StateBlob:
        """Serialize the run for a checkpoint. Only rank 0, whose values are stored, adds the data position."""
        if self.variables:
            self.variables.before_saving()
        step, shards = self.state.step, self.dist.shards.count
        position = self.source.position(step, shards) if self.dist.rank == 0 else None
        return self.run.blob(self.strategy, position)
