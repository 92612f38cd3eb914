"""Runs attempts at a step under the job's strategy, until no observer asks for another one."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.state.train_state import TrainState
from distroml.runtime.training.step.attempt import NO_REQUESTS, AttemptResult, StepAttempt
from distroml.runtime.training.step.backward.passes import StepRequests
from distroml.runtime.training.step.context import StepContext
from distroml.runtime.training.step.observer import (
    AttemptObserver,
    StepObserver,
    StepRepeated,
    StepSkipped,
)
from distroml.runtime.training.step.stop_request import StepWithdrawn


class StepRunner:
    """Creates, repeats and discards the ``StepAttempt`` objects of one rank during a generation."""

    def __init__(self, strategy: Strategy, context: StepContext) -> None:
        self.strategy, self.context = strategy, context
        self._permanent_observers: list[AttemptObserver] = []
        self._attempt: StepAttempt | None = None

    @property
    def attempt(self) -> StepAttempt:
        """The attempt in progress."""
        if self._attempt is None:
            raise RuntimeError("no step is in progress")
        return self._attempt

    def add_observer(self, observer: AttemptObserver) -> None:
        """Have ``observer`` follow every attempt, trials included. It is called after the attempt's own observers."""
        self._permanent_observers.append(observer)

    def run(
        self,
        state: TrainState,
        batches: Sequence[LocalBatch],
        observers: Sequence[StepObserver] = (),
        requests: StepRequests = NO_REQUESTS,
    ) -> AttemptResult:
        """Take one step, in as many attempts as the observers ask for. Each of them limits its own repeats.

        Raises:
            CollectiveBroken: another rank was lost. The state is unchanged.
            StepSkipped: an observer wants the batch left out. The state is unchanged.
        """
        while True:
            self._prepare(state, batches, observers)
            try:
                return self.try_once(state, batches, observers, requests)
            except StepRepeated:
                self.discard()
            except StepSkipped:
                self.discard()
                raise
            except StepWithdrawn:
                attempt, self._attempt = self.attempt, None
                attempt.undo.rollback()  # once more, now that the strategy has left the step too
                return replace(attempt.finish(), was_withdrawn=True)

    def try_once(
        self,
        state: TrainState,
        batches: Sequence[LocalBatch],
        observers: Sequence[AttemptObserver],
        requests: StepRequests = NO_REQUESTS,
        *,
        is_trial: bool = False,
    ) -> AttemptResult:
        """Make a single attempt. If it raises, call ``discard`` before the next one."""
        observers = [*observers, *self._permanent_observers]
        self._attempt = StepAttempt(
            self.context,
            self.strategy.adapter,
            state,
            batches,
            observers,
            requests,
            is_trial=is_trial,
        )
        result = self._execute(self._attempt)
        self._attempt = None
        return result

    def discard(self) -> None:
        """End the attempt in progress, which has been rolled back."""
        attempt, self._attempt = self.attempt, None
        attempt.discard()

    def close(self) -> None:
        """Release the model, and the copies that a broken attempt still holds."""
        if self._attempt is not None:
            self._attempt.undo.clear()
            self._attempt = None
        self.context.close()

    def _prepare(
        self, state: TrainState, batches: Sequence[LocalBatch], observers: Sequence[StepObserver]
    ) -> None:
        self.strategy.refresh(state)
        for observer in observers:
            observer.before_step(batches)

    def _execute(self, attempt: StepAttempt) -> AttemptResult:
        return self.strategy.take_step(attempt)
