"""``Divergence``: holds back the update of a step whose loss is a spike."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.health.divergence.detector import History, finding_in
from distroml.runtime.training.health.divergence.responder import Responder
from distroml.runtime.training.health.divergence.responses import Spike
from distroml.runtime.training.health.failures import guarded
from distroml.runtime.training.health.repeats.permission import (
    all_can_roll_back,
    effects_of,
    is_loss_scaled,
)
from distroml.runtime.training.recovery.transfer import gather_short
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.observer import StepSkipped

MAX_WATCHED_CALLS = 8
"""The most calls of ``dist.backward`` per step that are watched for spikes. Later losses need only be finite."""


@guarded("divergence")
class Divergence(Check):
    """Detects a loss spike before the step's update, and responds as ``health.on_divergence`` specifies."""

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._responder = Responder(context)
        self._losses: list[tuple[float, float] | None] = []
        """The loss and sample count of each ``dist.backward`` in this pass, or None for a loss without targets."""
        self._spike: Spike | None = None

    def begin(self) -> None:
        self._responder.begin()
        self._respond_if_overdue()

    def before_step(self, shards: Sequence[LocalBatch]) -> None:
        self._losses, self._spike = [], None
        if self._responder.watches_gradients:
            self.context.strategy.probe.is_on = True

    def before_update(self, totals: StepTotals) -> None:
        attempt, call = self.context.attempt, len(self._losses)
        # train_step may have skipped the batch itself.
        is_left_out = not (attempt.part.backward_calls or attempt.has_changed_weights)
        if is_left_out:
            return
        self._losses.append((totals.loss, totals.samples) if totals.counted else None)
        if self._spike is not None or not (finding := self._finding(totals, call)):
            return
        step = self.context.run.state.step + 1
        if not all_can_roll_back(self.context):
            self._spike = Spike(step, finding, is_applied=True)
            return
        self.context.requests.audit()
        self._spike = Spike(step, finding)
        raise StepSkipped

    def before_skip(self, save: Callable[[], None]) -> None:
        assert self._spike is not None
        self._responder.respond(self._spike, save)

    def count_step(self) -> None:
        responder, spike, losses = self._responder, self._spike, self._losses
        self._losses, self._spike = [], None
        if spike is None:
            responder.record = replace(responder.record, histories=self._histories_after(losses))
        elif spike.is_applied:
            responder.record = replace(responder.record, overdue=spike.finding)
        else:
            responder.note_skipped(spike.step)

    def after_step(self, totals: StepTotals) -> None:
        self._respond_if_overdue()

    def _finding(self, totals: StepTotals, call: int) -> str:
        responder = self._responder
        return finding_in(
            responder.record.history_of(call),
            totals.loss,
            totals.samples,
            responder.rule,
            has_counted=bool(totals.counted),
            has_sound_gradients=totals.has_finite_gradients or self._is_overflow(),
        )

    def _is_overflow(self) -> bool:
        """Return whether a loss scale deals with gradients that are not finite. All ranks call it."""
        if not self._responder.watches_gradients:
            return True
        context = self.context
        is_observed = effects_of(context) is not None
        return is_observed and all(gather_short(context.group, is_loss_scaled(context), bool))

    def _histories_after(self, losses: Sequence[tuple[float, float] | None]) -> tuple[History, ...]:
        histories, watched = list(self._responder.record.histories), losses[:MAX_WATCHED_CALLS]
        histories += [History()] * (len(watched) - len(histories))
        for call, seen in enumerate(watched):
            if seen is not None:
                histories[call] = histories[call].after(*seen, self._responder.rule)
        return tuple(histories)

    def _respond_if_overdue(self) -> None:
        if finding := self._responder.record.overdue:
            self._responder.respond(Spike(self.context.run.state.step, finding, is_applied=True))
