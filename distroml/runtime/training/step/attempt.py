"""One attempt at a training step on one rank, from its batches to the optimizer.

A step is atomic. Everything that a rank needs from the others is exchanged inside ``dist.backward``. So an attempt that
reaches the optimizer needs no other rank, and one that does not is rolled back through its undo log.

A rank may compute several parts of a batch: several logical shards, each in ``accumulate`` parts. The adapter's
``train_step`` is called once for each part. All calls but the last end inside ``dist.backward``, and the last one
continues to the optimizer with the gradients of the whole batch.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol

from torch import Tensor

from distroml.errors import DistroMLError
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.batches.parts import Cutting, parts_of
from distroml.runtime.training.communication.device import moved
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.state.modules.precision import computing_in
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.state.values.seeding import seed_all
from distroml.runtime.training.step.backward.passes import BackwardPasses, BatchPart, StepRequests
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.observer import AttemptObserver
from distroml.runtime.training.step.stop_request import EARLY_STOP, StepWithdrawn
from distroml.runtime.training.step.undo.log import Restore, Scope, UndoLog
from distroml.runtime.training.step.undo.state_copy import Serializer, copy_state
from distroml.runtime.training.step.undo.step_start import StepStart
from distroml.runtime.training.step.weighting.shares import declared_by
from distroml.spec import JobSpec

TrainStep = Callable[[TrainState, Any, Dist], Any]
NO_REQUESTS = StepRequests()


class StepAdapter(Serializer, Protocol):
    """The members of a ``FrameworkAdapter`` that a step uses."""

    spec: JobSpec

    def train_step(self, state: TrainState, batch: Any, dist: Dist) -> Any: ...

    def slice_batch(self, batch: Any, begin: int, end: int) -> Any: ...


class PartDone(BaseException):
    """Raised to leave ``train_step`` after the backward pass of any part but the rank's last."""


class StepHalfDone(DistroMLError):
    """A step was interrupted after it had changed parameters, so this process has no valid state."""


@dataclass(frozen=True)
class AttemptResult:
    """The result of a finished attempt on this rank."""

    state: TrainState
    totals: StepTotals
    returned: dict[str, Any]
    """The metrics that the last call of ``train_step`` returned."""
    counted: float
    """The number of samples or targets over which this rank's last loss is averaged."""
    is_busy: bool
    """Whether this rank was still writing an earlier checkpoint."""
    was_withdrawn: bool = False
    """Whether the step was rolled back, because a rank had asked to end the run before it."""


class StepAttempt:
    """One pass over a step, which either completes it or leaves the state as it was.

    Args:
        batches: this rank's logical shards of the global batch.
        is_trial: whether a health check only tries the step, so that any error rolls it back.
    """

    start: StepStart
    part: BatchPart
    """The part that ``train_step`` is computing."""
    passes: BackwardPasses

    def __init__(
        self,
        context: StepContext,
        adapter: StepAdapter,
        state: TrainState,
        batches: Sequence[LocalBatch],
        observers: Sequence[AttemptObserver] = (),
        requests: StepRequests = NO_REQUESTS,
        *,
        is_trial: bool = False,
    ) -> None:
        self.context, self.dist, self.state, self.batches = context, context.dist, state, batches
        self._adapter, self._observers = adapter, observers
        self._requests, self._is_trial = requests, is_trial
        self._totals: StepTotals | None = None
        self._returned: dict[str, Any] = {}
        self.undo = UndoLog()
        for observer in observers:
            observer.before_attempt(self.undo)

    def run(
        self, train_step: TrainStep | None = None, restore_weights: Restore | None = None
    ) -> AttemptResult:
        """Compute this rank's parts of the batch, and update the parameters.

        Args:
            train_step: a strategy's replacement for the adapter's method.
            restore_weights: a strategy's way to undo an update, if the adapter does not hold the whole state.

        Raises:
            CollectiveBroken: another rank was lost. The attempt has been rolled back.
            StepWithdrawn: an observer or a request to stop has withdrawn the step. The attempt has been rolled back.
            DistroMLError: ``train_step`` did something unsupported. The state may be between two steps.
        """
        self._begin(restore_weights)
        try:
            for part in self._parts():
                self._begin_part(part)
                self._train_on(part, train_step or self._adapter.train_step)
        except (Exception, StepWithdrawn) as error:
            if self._is_trial or isinstance(error, CollectiveBroken | StepWithdrawn):
                self._rollback(error)
            raise
        return self.finish()

    def _begin(self, restore_weights: Restore | None) -> None:
        """Start the attempt, and record in the undo log how to restore the current state."""
        context, undo = self.context, self.undo
        if restore_weights is not None:
            undo.cover_weights(restore_weights)
        elif self.state.exchanges_after_moving:
            undo.cover_weights(copy_state(self._adapter, self.state))

        self.dist.begin_step(self.state, self)
        self.start = start = context.begin_attempt(self.state)
        undo.push(lambda: context.gradients.put_back(self.state))
        undo.push(lambda: start.restore(self.state), Scope.PART)
        undo.push(start.schedulers.restore, Scope.SHARD)
        undo.push(context.statistics.restore, Scope.SHARD)
        undo.push(context.readback.discard)

        self.passes = BackwardPasses(context, self.batches, self._requests, start.options_digest)
        for observer in self._observers:
            observer.annotate(self.passes.notes)

    def _parts(self) -> Iterator[BatchPart]:
        for index, shard in enumerate(self.batches):
            parts = self.split(shard)
            for number, (batch, samples) in enumerate(parts):
                is_last = index == len(self.batches) - 1 and number == len(parts) - 1
                yield BatchPart(batch, samples, index, number, is_last)

    def split(self, shard: LocalBatch) -> Sequence[tuple[Any, int]]:
        """Cut a logical shard into ``accumulate`` batches, and return each with its number of samples."""
        cutting = Cutting(self._adapter.spec.hyperparameters.accumulate, self.context.least_samples)
        return parts_of(shard.batch, shard.samples, cutting, self._adapter.slice_batch)

    def _begin_part(self, part: BatchPart) -> None:
        """Give a part the state and the random seed that it would have on any other number of ranks."""
        self.part, dist, starts_shard = part, self.dist, part.number == 0
        if not part.is_first:
            self.undo.rollback(Scope.SHARD if starts_shard else Scope.PART)
        dist.begin_part(part.shard_index, self.batches[part.shard_index], part.samples)
        if starts_shard:
            for observer in self._observers:
                observer.before_shard(part.shard_index)
        self.context.statistics.begin_part(part.samples, adding=not starts_shard)
        part.declared_count = declared_by(self._adapter, part.batch)
        seed_part(self._adapter.spec.seed, dist.step, dist.shard, part.number)

    def _train_on(self, part: BatchPart, train_step: TrainStep) -> None:
        """Call ``train_step``, which runs the forward pass, ``backward`` below, and the optimizer."""
        dist, train_step = self.dist, intercepted(train_step, part.number)
        try:
            with (
                computing_in(self._adapter.spec.precision, dist.device.type),
                self.start.adding_groups_once(self.state),
                self.context.statistics.observing(),
            ):
                returned = train_step(self.state, moved(part.batch, dist.device), dist)
        except PartDone:
            return
        self.state, self._returned = _state_and_metrics(returned, self.state)
        if not part.backward_calls:
            totals = self.passes.skip(part, self._returned.get("loss"), self.state.loss_scale)
            if totals is not None:
                self._approve_update(totals)

    def backward(self, loss: Tensor, count: object, metrics: dict[str, Any]) -> None:
        """Implement ``dist.backward``. Raise ``PartDone`` unless this is the rank's last part."""
        part, spec = self.part, self.context.spec
        share = self.passes.begin(part, loss, count, metrics)
        for observer in self._observers:
            observer.before_backward()
        self.context.rules.before_backward(self.state, loss)
        totals = self.passes.run(part, loss, share, self.state.loss_scale)
        if totals is None:
            raise PartDone
        self._approve_update(totals)
        if spec.entrypoint:
            # Noise that the user's code adds to gradients or weights must be the same on all ranks.
            seed_all(spec.seed, "update", self.dist.step, part.backward_calls)

    def _approve_update(self, totals: StepTotals) -> None:
        """Let the observers cancel the step before its update. Once this returns, no other rank is needed."""
        rules = self.context.rules
        self._totals = totals.after(self._totals)
        self.context.measure_wait()
        if totals.flags & EARLY_STOP and self.part.backward_calls:
            raise StepWithdrawn
        rules.settle()
        if not rules.probe.all_are_finite:
            self._totals = replace(self._totals, has_finite_gradients=False)
        for observer in self._observers:
            observer.before_update(self._totals)
        rules.commit(self.state)

    def finish(self) -> AttemptResult:
        """End the attempt, and store in the state what carries over to the next step."""
        state, passes, gradients = self.state, self.passes, self.context.gradients
        assert self._totals is not None  # the last part has provided them
        self.undo.clear()
        state.exchanges_after_moving |= passes.exchanged_after_change
        self.context.end_attempt(is_complete=True)
        for observer in self._observers:
            observer.after_finish()
        gradients.check_optimizers()
        state.gradients = gradients.for_next_step(state, passes.versions)
        return AttemptResult(state, self._totals, self._returned, passes.counted, passes.is_busy)

    def _rollback(self, cause: BaseException) -> None:
        if not self.can_roll_back:
            raise StepHalfDone(
                "train_step needed the other workers after it had changed parameters, or used a collective after "
                f"dist.backward, and that failed: {cause}"
            ) from cause
        self.undo.rollback(weights=self.has_changed_weights)

    def discard(self) -> None:
        """End an attempt that was rolled back, so that another one can follow."""
        self.undo.clear()
        self.context.end_attempt(is_complete=False)
        for observer in self._observers:
            observer.after_discard()

    # --- for Dist and the observers ----------------------------------------------------------------------------

    @property
    def is_concluded(self) -> bool:
        """Whether the gradients have been exchanged, so that the optimizer may run."""
        return self._totals is not None

    @property
    def has_changed_weights(self) -> bool:
        """Whether parameters have changed during this attempt, so that a rollback needs a copy of them."""
        return self.passes.exchanged_after_change or self.passes.parameters_changed

    @property
    def can_roll_back(self) -> bool:
        return self.undo.covers_weights or not self.has_changed_weights

    def describe_part(self, batch: Any, count: object) -> None:
        """Replace the current part's batch, and the count that the adapter has declared for it."""
        self.part.batch, self.part.declared_count = batch, count

    def note_collective(self) -> None:
        """Record that ``train_step`` has used a collective, with which it may have weighted its loss itself."""
        self.passes.used_collective = True


def seed_part(seed: int, step: int, shard: int, part: int) -> None:
    """Seed all random number generators for one call of ``train_step``."""
    suffix = (part,) if part else ()
    seed_all(seed, "step", step, shard, *suffix)


def _state_and_metrics(returned: Any, state: TrainState) -> tuple[TrainState, dict[str, Any]]:
    """Validate what ``train_step`` returned. None means that it has changed ``state`` in place."""
    if returned is None:
        return state, {}
    if (
        isinstance(returned, tuple)
        and len(returned) == 2
        and isinstance(returned[1], Mapping | None)
    ):
        return returned[0], dict(returned[1] or {})
    raise DistroMLError(
        f"train_step must return its state and a dict of metrics, not {type(returned).__name__}."
    )


# --- for replays -----------------------------------------------------------------------------------------------

Interceptor = Callable[[TrainStep, int, TrainState, Any, Dist], Any]
"""A wrapper that gets ``train_step``, the number of the part and the arguments, and makes the call itself."""

_interceptor: Interceptor | None = None


def intercept_train_step(interceptor: Interceptor | None) -> None:
    """Route every call of ``train_step`` in this process through ``interceptor``."""
    global _interceptor
    _interceptor = interceptor


def intercepted(train_step: TrainStep, part: int) -> TrainStep:
    """Return ``train_step``, wrapped in this process's interceptor if there is one."""
    return train_step if _interceptor is None else partial(_interceptor, train_step, part)
