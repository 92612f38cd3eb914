"""The step loop of one generation: from the state at some step boundary to the last step, or to an earlier boundary.

Each step consumes exactly one batch of the order, and ends for all ranks at the same boundary. Only rank 0
reports metrics: they are already means over the global batch.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

from distroml.common.step_ranges import Ranges
from distroml.model.reports import WorkerPhase
from distroml.runtime.checkpoint.format.shard_file import TensorBytes
from distroml.runtime.control.messages import MAX_METRIC_NAMES, MetricRecord
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.data_waits import DATA_WAIT, WaitMeter
from distroml.runtime.control.worker_side.link import ControlLink, Position
from distroml.runtime.training.adapter.base import FrameworkAdapter
from distroml.runtime.training.batches.indexed import BatchSource, LocalBatch, Ranks
from distroml.runtime.training.batches.ledger import advance
from distroml.runtime.training.checkpointing.awaited_save import AwaitedSave
from distroml.runtime.training.checkpointing.checkpointer import Checkpointer
from distroml.runtime.training.communication.device import gpu_uuid
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.health.check import Check, StepRepeated
from distroml.runtime.training.health.divergence import skipping
from distroml.runtime.training.health.fingerprint import verifying
from distroml.runtime.training.health.way_back import has_own_step
from distroml.runtime.training.loop import lr_scheduling
from distroml.runtime.training.loop.evaluation.best_checkpoints import saves_best
from distroml.runtime.training.loop.evaluation.isolation import measuring
from distroml.runtime.training.loop.evaluation.outcome import (
    best_after,
    judge,
    stop_reason,
    warn_of_best_metric,
    warn_of_loss,
)
from distroml.runtime.training.loop.finiteness import finite_check, scales_loss
from distroml.runtime.training.loop.learning_rate import lr_metric
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.step_metrics import (
    EXPECTS_METRICS,
    HOLDS_METRICS,
    MetricExchange,
    StepMetrics,
)
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.loop.timing import StepClock
from distroml.runtime.training.loop.traffic_meter import TrafficMeter
from distroml.runtime.training.recovery import late_buffers
from distroml.runtime.training.recovery.drift.replicas import ALIGN_EVERY_N_STEPS, Replicas
from distroml.runtime.training.recovery.transfer import gather_values
from distroml.runtime.training.recovery.variables import VARIABLE_FLAGS, VariableSync
from distroml.runtime.training.state import arithmetic_flags, lr_schedule
from distroml.runtime.training.state.changes.places import places_of
from distroml.runtime.training.state.modules.precision import computing_in
from distroml.runtime.training.state.seeding import seed_all
from distroml.runtime.training.state.train_state import StateBlob, TrainState
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.metrics import as_metrics, first_of
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.stop_request import EARLY_STOP, StepWithdrawn, take_stop
from distroml.spec.frameworks.fine_tunes import schedule
from distroml.spec.health import given_skips

_OWN_FLAGS = VARIABLE_FLAGS | HOLDS_METRICS | EXPECTS_METRICS
"""The flags of a step that do not end the loop."""


@dataclass
class Training:
    """One generation's step loop and all it works with."""

    strategy: Strategy
    run: Run
    source: BatchSource
    dist: Dist
    link: ControlLink
    checkpointer: Checkpointer | None
    total_steps: int | None
    """None: the data has no length, and ``hyperparameters.epochs`` passes over it decide."""
    flags: Callable[[], int]
    """What this rank requests for the next boundary (``dist.STOP``, ``dist.MOVE``)."""
    wishes: int = 0
    """What the ranks together requested for the boundary at which they resume."""
    busy: bool = False
    """Whether this rank was still writing a shard when the ranks met."""
    any_busy: bool = False
    """Whether one of them was."""
    save_request: Callable[[], int] = lambda: 0
    """The newest request for a checkpoint that this rank has heard of."""
    handled_request: int = 0
    """The newest one that the ranks have agreed to handle."""
    on_first_step: Callable[[], None] = lambda: None
    clock: StepClock = field(default_factory=StepClock)
    data_waits: WaitMeter = field(default_factory=WaitMeter)
    replicas: Replicas = field(default_factory=Replicas)
    checks: Sequence[Check] = ()
    logged_skips: Ranges = ()
    """``RunHealth.skips``."""
    _skips: skipping.Skips = field(init=False)
    _withdrew: str = ""
    """Why the run was over before the last step that was tried. Another rank may have left that
    step without knowing, so this is not part of the run's state; the request is, and ranks work it
    out again when they next meet."""
    _places: lr_scheduling.Places = ()
    """Where the learning-rate scheduler stood when the present step began."""
    _lr: dict[str, float] = field(default_factory=dict)
    """The learning rate of the present step, as a metric."""
    _own_loss: bool | None = None
    """What the step before showed of ``RunControl.own_loss``. Another rank may have been cut off before it saw the same, so it counts
    once the next step has all ranks' gradients."""
    _has_evaluated: bool = False
    _reads_registered: bool = False
    _has_stepped: bool = False
    _signs_of_life: int = 0
    _variables: VariableSync | None = None
    """None for the runtime's own adapters."""

    def __post_init__(self) -> None:
        self._meter = TrafficMeter(self.dist.group, self.adapter.spec)
        spec, batches = self.adapter.spec, self.source.batches_per_epoch
        self._evaluations = schedule.evaluation_frequency(spec, batches)
        self._saves = schedule.save_frequency(spec, batches)
        self._saves_best, self._saves_milestones = saves_best(spec), schedule.saves_milestones(spec)
        may_differ = self.dist.world_size > 1 and has_own_step(self.adapter)
        self._metrics = MetricExchange(
            self.dist, may_differ=may_differ and arithmetic_flags.agrees_on_metrics()
        )

    @property
    def adapter(self) -> FrameworkAdapter:
        return self.strategy.adapter

    @property
    def state(self) -> TrainState:
        return self.run.state

    @property
    def ended_early(self) -> str:
        """Why the run is over before its last step; empty: it is not."""
        return "" if self._at_last_step else self._withdrew or self.run.course.ended

    def train(self) -> int:
        """Train until the run ends and return 0, or return the flags that stopped it earlier."""
        if lr_scheduling.is_left_to(self.adapter, self.state.scheduler):
            self.run.course.schedules_itself = True
        self.dist.count_units = self.run.course.count_units
        self._begin()
        self._begin_variables()
        try:
            return self._train()
        except CollectiveBroken:
            if self._variables:
                self._variables.undo()
            raise

    def _train(self) -> int:
        for check in self.checks:
            check.begin()
        self._catch_up()
        flags = self.wishes
        while not flags and not self._is_over:
            flags = self._step()
            self._note_first_step()
        self.before_handing_on()
        return 0 if self._is_over else flags

    def save_last(self, retry_check: Callable[[], None] | None = None) -> int | None:
        """Bring the ranks to one final state, save it and return its step; None if checkpoints are off or it was
        abandoned. ``retry_check`` is that of ``Checkpointer.save_last``."""
        losses = self.run.course.losses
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

    def position(self, *, evaluating: bool = False) -> Position:
        """Where the loop is."""
        return Position(
            self.dist.group.generation,
            WorkerPhase.TRAINING,
            self.state.step,
            self.state.epoch,
            self.total_steps,
            self._meter.added_to(self.clock.timing()),
            evaluating,
            signs_of_life=self._signs_of_life,
            gpu=gpu_uuid(self.dist.device),
            not_finite_step=self.run.course.losses.first_step,
            state_risk=self.run.variables.risk,
        )

    # --- one step ----------------------------------------------------------------------------------------------

    def _step(self) -> int:
        """Train on one global batch, and return the combined flags of all ranks."""
        began_s = time.perf_counter()
        dist, run = self.dist, self.run
        if self.state.step + 1 in self._skips:
            return self._skip(skipping.pass_over(self.source, self.state.step, dist))
        parts = self._batches(dist)
        data_s = time.perf_counter() - began_s
        for check in self.checks:
            check.after_reading(data_s)
        self._lr, epoch_before = lr_metric(self.state), self.state.epoch
        self._places = lr_scheduling.places(self.state.scheduler)
        flags = self.flags() | EARLY_STOP * run.course.asked_to_end | self._metrics.flags
        flags |= self._variables.flags if self._variables else 0
        if not self._has_stepped and self._metrics.may_hold and run.metrics.keys() != {"loss"}:
            flags |= EXPECTS_METRICS
        try:
            run.state, totals, returned = self._take_step(parts, flags)
        except skipping.StepSkipped:
            dist.drop_step()
            if self._metrics.may_hold:
                self._tell_of_held_metrics(self.state.step, epoch_before)
            for check in self.checks:
                check.before_skip(self._save_and_wait)
            self._skips.add(self.state.step + 1)
            return self._skip(skipping.Passed(parts[0].epoch, parts[0].ends_epoch))
        except StepWithdrawn:
            self._withdraw()
            return 0
        # From here on the step is done, whatever becomes of the others.
        if self._own_loss is not None:
            run.course.own_loss = self._own_loss
        if not self._scheduler_moved():
            self._lr = lr_metric(self.state)
        self._complete(parts[0], totals)
        self._settle_variables(totals.flags)
        if own_flags := totals.flags & _OWN_FLAGS:
            totals = replace(totals, flags=totals.flags & ~_OWN_FLAGS)
        returned, stop = take_stop(returned)
        self._take_word(stop=stop, flags=totals.flags)
        step_time = time.perf_counter() - began_s
        data_wait_s = self._if_registered(parts[0].data_wait_s)
        self.clock.add(step_time, data_s, dist.waited_s, totals.least_waited_s, data_wait_s)
        throughput = parts[0].batch_samples / step_time
        speed = {**self._lr, "step_time": step_time, "throughput": throughput}
        speed |= self._wait_metric(totals.data_wait_s)
        can_wait = not own_flags & EXPECTS_METRICS and self._metrics_can_wait(totals)
        try:
            if own_flags & HOLDS_METRICS:
                self._tell_of_held_metrics(self.state.step - 1, epoch_before)
        finally:  # a completed step gets its record, also if a rank is gone
            self._tell_of_step(totals, returned, parts[-1].samples, speed, can_wait=can_wait)
        for check in self.checks:
            check.after_step(totals)
        self._follow_up(totals.flags, totals.save_request, busy=dist.busy, any_busy=totals.any_busy)
        return totals.flags

    def _take_step(
        self, parts: Sequence[LocalBatch], flags: int
    ) -> tuple[TrainState, StepTotals, dict[str, Any]]:
        """As often as the checks ask for it; each of them bounds that."""
        self.dist.before_update = partial(_before_update, self.checks, self._variables)
        self.dist.on_drop, self.dist.way_back = self._give_sign_of_life, None
        while True:
            self.strategy.refresh(self.state)
            for check in self.checks:
                check.before_step(parts)
            for check in self.checks:
                check.after_trials()
            with suppress(StepRepeated):
                return self.strategy.take_step(self.state, self.dist, parts, flags, self._ready)
            self.dist.drop_step()

    def _give_sign_of_life(self) -> None:
        """Report that the rank does not hang, although it repeats a pass or waits for a checkpoint."""
        self._signs_of_life += 1
        self.link.progress(self.position())

    def before_handing_on(self) -> None:
        """See ``Check.before_handing_on``."""
        for check in self.checks:
            check.before_handing_on()
        if self.checkpointer is not None:
            self.checkpointer.is_audited = any(check.is_auditing for check in self.checks)

    def _batches(self, ranks: Ranks) -> list[LocalBatch]:
        """This rank's shards of the next step, with how long it waited for them."""
        parts = self.source.at(self.state.step, ranks)
        waited_s = self.data_waits.lap_s()
        self._reads_registered = waited_s is not None
        return [replace(part, data_wait_s=waited_s) for part in parts] if waited_s else parts

    def _if_registered(self, waited_s: float) -> float | None:
        return waited_s if self._reads_registered else None

    def _wait_metric(self, waited_s: float) -> dict[str, float]:
        return {DATA_WAIT: waited_s} if self._reads_registered or waited_s else {}

    def _complete(self, part: LocalBatch, totals: StepTotals) -> None:
        """Bring the run to the end of a step of which ``part`` was one; needs no other rank."""
        run, state = self.run, self.state
        self._move_on(part.epoch, ends_epoch=part.ends_epoch)
        self.replicas.note_step(run, state.step)
        self._move_scheduler(totals.loss, state.step - 1)
        if self.source.has_ids:
            run.ledger = advance(run.ledger, state.step, totals.ids)

    def _move_on(self, epoch: int, *, ends_epoch: bool) -> None:
        """The next step's batch is used up."""
        run, state = self.run, self.state
        state.step, state.epoch = state.step + 1, epoch
        run.data = dict(self.source.values())
        if ends_epoch:
            run.course.epochs, run.course.epoch_step = epoch + 1, state.step
        for check in self.checks:
            check.count_step()

    def _tell_of_step(
        self,
        totals: StepTotals,
        returned: Any,
        samples: int,
        speed: dict[str, float],
        *,
        can_wait: bool,
    ) -> None:
        """Report the step's metrics, with the means of what all ranks ``returned``, if that can
        still be known."""
        state, knobs = self.state, self.adapter.spec.hyperparameters
        whole = self.dist.shards.most == knobs.accumulate == 1
        metrics = StepMetrics(totals, state.step, returned, whole=whole)
        try:
            self._own_loss = metrics.add_returned(
                self._metrics, samples, self.run.course.own_loss, can_wait=can_wait
            )
        finally:
            self.run.note(metrics.values)
            self._note_loss(state.step, totals.loss + metrics.values.get("loss", 0.0))
            values = self._with_bytes(metrics.values | speed)
            self._report_metrics(MetricRecord(state.step, state.epoch, time.time(), values))

    def _metrics_can_wait(self, totals: StepTotals) -> bool:
        """Return whether metrics may be held until the next step, because that follows this one directly."""
        return self._metrics.may_hold and not (
            totals.flags
            or self._evaluation_is_due()
            or self._save_is_due(asked=totals.save_request > self.handled_request)
            or self.state.step + 1 in self._skips
        )

    def _tell_of_held_metrics(self, step: int, epoch: int) -> None:
        """Report, in a second record of their step, metrics that had to wait for the step after it."""
        if values := self._metrics.average_held():
            self.run.note(values)
            self._report_metrics(MetricRecord(step, epoch, time.time(), values))

    def _note_loss(self, step: int, loss: float) -> None:
        course, before = self.run.course, self.run.course.losses
        if math.isfinite(loss) and before.since_step is None:
            return
        course.losses = before.after(step, loss, is_scaled=scales_loss(self.adapter, self.state))
        if self.dist.rank == 0 and course.losses.first_step != before.first_step:
            warn_of_loss(course.losses.first_step)

    def _with_bytes(self, values: dict[str, float]) -> dict[str, float]:
        if len(values) > MAX_METRIC_NAMES:
            values.pop(DATA_WAIT, None)
        for name, size_bytes in self._meter.step().items():
            if len(values) < MAX_METRIC_NAMES:  # the user's own come first
                values.setdefault(name, size_bytes)
        return values

    def _ready(self) -> int | None:
        """The newest request that this rank could handle after the present step; None while its last shard is written."""
        if self._scheduler_moved() and not self.dist.has_mixed:
            self._lr = lr_metric(self.state)  # train_step has stepped it before the update
        if self.checkpointer is None:
            return 0
        return None if self.checkpointer.busy else self.save_request()

    # --- skipped steps -----------------------------------------------------------------------------------------

    def _skip(self, passed: skipping.Passed) -> int:
        """Take a step without its batch, and return the combined flags of all ranks."""
        run, step = self.run, self.state.step + 1
        self._places = lr_scheduling.places(self.state.scheduler)
        own, ready = self.flags() | EARLY_STOP * run.course.asked_to_end, self._ready()
        flags, save_request, any_busy = skipping.exchange_requests(
            self.strategy.seat.group, own, ready
        )
        if flags & EARLY_STOP:
            self._end_before_step(save_request)
            return 0
        self.strategy.skip_step(self.state)
        # From here on the step is done, whatever becomes of the others.
        self._move_on(passed.epoch, ends_epoch=passed.ends_epoch)
        values = self._skips.complete(step)
        self._settle_variables()
        self._report_metrics(MetricRecord(step, passed.epoch, time.time(), values))
        self._follow_up(flags, save_request, busy=ready is None, any_busy=any_busy)
        return flags

    def _save_and_wait(self) -> None:
        """The job is about to fail, after which nothing is committed."""
        if self.checkpointer is None or self.state.step == 0:
            return
        group = self.strategy.seat.group
        with self._taking_long():
            is_durable = self._save_last() is not None
            group.wait_for_slowest()
            if all(gather_values(group, is_durable, bool)):
                self.checkpointer.wait_for_commit(self.state.step, group.check)

    # --- the learning rate -------------------------------------------------------------------------------------

    def _scheduler_moved(self) -> bool:
        """Whether the user's code has stepped the scheduler since the step began."""
        return lr_scheduling.places(self.state.scheduler) != self._places

    def _move_scheduler(self, loss: float, steps_before: int) -> None:
        """Step the scheduler, unless the user's code does."""
        state, course = self.state, self.run.course
        if self._scheduler_moved():
            self._leave_scheduler(steps_before)
            if not lr_scheduling.is_declared(self.adapter):
                lr_scheduling.check_ranks_step_alike(state.scheduler, self.dist.shards.count)
        elif not course.schedules_itself:
            lr_schedule.advance(state.scheduler, loss)

    def _leave_scheduler(self, steps_moved: int) -> None:
        """The user's code has stepped the scheduler, so the runtime stops doing so."""
        if not self.run.course.schedules_itself:
            lr_scheduling.check_first_call(steps_moved - self._skips.count_until(steps_moved))
        self.run.course.schedules_itself = True

    # --- the end -----------------------------------------------------------------------------------------------

    @property
    def _at_last_step(self) -> bool:
        if self.total_steps is not None:
            return self.state.step >= self.total_steps
        return self.run.course.epochs >= self.adapter.spec.hyperparameters.epochs

    @property
    def _is_over(self) -> bool:
        return self._at_last_step or bool(self.ended_early)

    def _take_word(self, *, stop: bool, flags: int) -> None:
        """Handle a request of ``train_step`` on this rank to ``stop`` the run. ``flags`` indicate whether a rank had asked
        before.
        """
        course, step = self.run.course, self.state.step
        course.asked_to_end |= stop
        if stop and self.dist.world_size == 1:
            course.ended = stop_reason("train_step", step)
        elif flags & EARLY_STOP:  # a train_step without dist.backward, which nobody could withdraw
            course.ended = stop_reason("train_step", step - 1)

    def _withdraw(self) -> None:
        """Abandon the current step, which has changed no parameter: the run was over before it."""
        self.dist.roll_back(self.state)
        totals = self.dist.end_step(self.state)
        if totals.flags & HOLDS_METRICS:
            self._tell_of_held_metrics(self.state.step, self.state.epoch)
        self._end_before_step(totals.save_request)

    def _end_before_step(self, save_request: int) -> None:
        self.handled_request = max(self.handled_request, save_request)
        self.run.course.asked_to_end = True
        self._withdrew = stop_reason("train_step", self.state.step)
        self._evaluate()

    # --- between steps -----------------------------------------------------------------------------------------

    @property
    def _met_before(self) -> int:
        """The step boundary before this one at which the ranks could evaluate and save."""
        return self.state.step - 1

    def _has_reached(self, every_n_steps: int) -> bool:
        return self.state.step // every_n_steps > self._met_before // every_n_steps

    def _is_due(self, frequency: schedule.Frequency) -> bool:
        return frequency.is_due(self._met_before, self.state.step)

    def _follow_up(self, flags: int, save_request: int, *, busy: bool, any_busy: bool) -> None:
        """Do what is due after a step that all ranks have completed."""
        began_s = time.perf_counter()
        asked = save_request > self.handled_request
        ends = bool(flags) or self._is_over
        if self._variables:
            self._variables.after_step()
        for check in self.checks:
            check.between_steps()
        if self._alignment_is_due():
            self._align()
        evaluates = self._evaluation_is_due()
        may_save = self._save_is_due(asked=asked) or (evaluates and self._saves_best)
        with (
            self._taking_long() if self.strategy.kept else nullcontext()
        ):  # it may renew its copies
            self.strategy.after_step(self.run, lasting=ends or may_save)
        if evaluates:
            self._evaluate()
        self.handled_request = max(self.handled_request, save_request)
        if not flags and not self._is_over:
            self._save_if_due(busy=busy, any_busy=any_busy, asked=asked)
        self.clock.saw_pause(time.perf_counter() - began_s - (self.data_waits.lap_s() or 0.0))

    @contextmanager
    def _taking_long(self) -> Iterator[None]:
        """Get an evaluation's time limit for a transfer that may take far longer than any step before it."""
        self.link.progress(self.position(evaluating=True))
        yield
        self.link.progress(self.position())

    def _alignment_is_due(self) -> bool:
        return self.replicas.drift and self._has_reached(ALIGN_EVERY_N_STEPS)

    def _align(self) -> None:
        with self._taking_long():
            self.replicas.align(self.strategy, self.run)

    def _begin(self) -> None:
        """Take up what earlier generations have left: steps to skip, copies that differ, and a loss that was not finite."""
        spec, tell = self.adapter.spec, say if self.dist.rank == 0 else lambda text: None
        self._skips = skipping.Skips(self.run, given_skips(spec), self.logged_skips, tell)
        if spec.health.on_divergence is None:  # the job of init_from may have had it
            self.run.course.spikes = None
        self.dist.rounds_alike = not self.replicas.drift
        with self._taking_long() if self.replicas.have_drifted else nullcontext():
            self.replicas.begin(self.strategy, self.run)
        if (step := self.run.course.losses.first_step) is not None:
            self.link.progress(self.position())
            if self.dist.rank == 0:  # the one before may have been lost before it reported that
                warn_of_loss(step)

    def _begin_variables(self) -> None:
        if places := places_of(self.state.model):
            self._variables = VariableSync(self.run.variables, places, self.dist)
            self._variables.begin(self.state)
        else:
            self.run.variables.arrived = None

    def _settle_variables(self, flags: int = 0) -> None:
        """Call this once a step is done, before anything that needs another rank."""
        if self._variables:
            self._variables.end_step(flags)

    def _note_first_step(self) -> None:
        if not self._has_stepped:
            self._has_stepped = True
            self.on_first_step()

    def _catch_up(self) -> None:
        """Redo the follow-up work of the step that the generation starts from, which may have been
        interrupted."""
        if self.state.step > 0 and self._evaluation_is_due():
            self._evaluate()
        # Ranks that are about to end save at the end; those that move on save in the next
        # generation.
        if not self.wishes and self.state.step > 0 and not self._is_over:
            self._save_if_due(busy=self.busy, any_busy=self.any_busy)

    def _evaluation_is_due(self) -> bool:
        step = self.state.step
        if self._is_over:
            return True
        if self._evaluations is not None:
            return self._is_due(self._evaluations)
        if self.source.batches_per_epoch:
            return self.source.cursor(step).batch < step - self._met_before
        return self.run.course.epoch_step > self._met_before

    def _evaluate(self) -> None:
        """Evaluate once after a step, however often it was interrupted."""
        run, step = self.run, self.state.step
        if run.evaluated >= step:
            return
        self.link.progress(self.position(evaluating=True))
        self.strategy.refresh(self.state)
        seed_all(self.adapter.spec.seed, "evaluate", step)
        before = lr_scheduling.places(self.state.scheduler)
        spec = self.adapter.spec
        with measuring(self.state), computing_in(spec.precision, self.dist.device.type):
            returned, stop = take_stop(self.strategy.evaluate(self.state, self.dist))
            found = as_metrics(returned, "evaluate")
            stopping, ended = judge(spec, run, self.dist, found, stop=stop)
            values = first_of(found, MAX_METRIC_NAMES)
            best = best_after(spec, run, self.dist, values) if self._saves_best else ()
        if lr_scheduling.places(self.state.scheduler) != before:
            self._leave_scheduler(step)
        run.evaluated, run.course.stopping, run.course.best = step, stopping, best
        run.course.ended = run.course.ended or ended
        if self.dist.rank == 0 and (self._is_over or not self._has_evaluated):
            warn_of_best_metric(spec, run.metrics | values, step)
        self._has_evaluated = True
        if values:
            run.note(values)
            if self._saves_best:
                run.measured_at = run.measured_at | dict.fromkeys(values, step)
            self._report_metrics(MetricRecord(step, self.state.epoch, time.time(), values))
        else:
            self.link.progress(self.position())
        if self._variables:
            self._variables.after_evaluation()

    def _save_is_due(self, *, asked: bool) -> bool:
        return self.checkpointer is not None and (asked or self._is_due(self._saves))

    def _save_is_required(self) -> bool:
        """Return whether this step's checkpoint is a result of the job, which no later one can replace."""
        if self._saves_best and any(
            score.step == self.state.step for score in self.run.course.best
        ):
            return True
        return self._saves_milestones and self._is_due(self._saves)

    def _save_if_due(self, *, busy: bool, any_busy: bool, asked: bool = False) -> None:
        """Save this step if due. Unless it is required, it is left out while a rank is still busy, which that rank reports."""
        step, checkpointer, is_required = (
            self.state.step,
            self.checkpointer,
            self._save_is_required(),
        )
        if checkpointer is None or not (is_required or self._save_is_due(asked=asked)):
            return
        if self.replicas.drift:
            # Also if none is saved: the speed of a disk must not change the result.
            self._align()
        if is_required:
            awaited = AwaitedSave(
                checkpointer, self.dist.group, self.dist.all_gather, self._give_sign_of_life
            )
            awaited.run(step, partial(self._begin_save, checkpointer))
        elif not any_busy:
            self._begin_save(checkpointer)
        elif busy:
            checkpointer.leave_out(step)

    def _begin_save(self, checkpointer: Checkpointer) -> None:
        step = self.state.step
        self.before_handing_on()
        self.strategy.before_saving(self.state)
        blob, cursor = self._to_save(), self.source.cursor(step)
        pieces = self.strategy.owned(self.state)
        checkpointer.save(blob, step, cursor, self.handled_request, pieces, self._copy_check())

    def _copy_check(self) -> Callable[[TensorBytes], bool]:
        """For the thread that writes a shard: whether a tensor is finite. It raises if the copy is not what was compared."""
        sound = {name: one for check in self.checks for name, one in check.fingerprints().items()}
        return verifying(sound, finite_check(self.state, self.run.course.losses))

    def _to_save(self) -> StateBlob:
        """A checkpoint has the values of rank 0."""
        if self._variables:
            self._variables.before_saving()
        step, shards = self.state.step, self.dist.shards.count
        position = self.source.position(step, shards) if self.dist.rank == 0 else None
        return self.run.blob(self.strategy, position)

    def _report_metrics(self, record: MetricRecord) -> None:
        """Keep a record, in case that rank 0, which reports it, is lost."""
        self.run.records.append(record)
        records = (record,) if self.dist.rank == 0 else ()
        self.link.progress(self.position(), records)


def _before_update(
    checks: Sequence[Check], variables: VariableSync | None, totals: StepTotals
) -> None:
    for check in checks:
        check.before_update(totals)
    if variables:
        variables.before_update()
