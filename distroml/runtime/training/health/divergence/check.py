"""``Divergence``: holds back the update of a step whose loss is a spike, and does what ``health.on_divergence`` says."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec.structs import replace

from distroml.common import step_ranges
from distroml.model.jobs.health import Anomaly, Remedy
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.batches.indexed import LocalBatch
from distroml.runtime.training.health.check import Check, CheckContext
from distroml.runtime.training.health.divergence.detector import History, spike_in
from distroml.runtime.training.health.divergence.record import SpikeRecord
from distroml.runtime.training.health.divergence.responses import Past, Response, Spike, respond
from distroml.runtime.training.health.divergence.skipping import StepSkipped
from distroml.runtime.training.health.way_back import all_can_go_back
from distroml.runtime.training.loop.finiteness import scales_loss
from distroml.runtime.training.step.notes import StepTotals
from distroml.spec.health import given_skips

MAX_WATCHED_CALLS = 8
"""Of ``dist.backward`` in a step. The losses of later ones only have to be finite."""


class Divergence(Check):
    """The run's ``SpikeRecord`` changes only as a step is counted, so an interrupted step leaves no trace in it."""

    repeats_steps = False

    def __init__(self, context: CheckContext) -> None:
        super().__init__(context)
        self._rule = context.strategy.spec.health
        self._losses: list[tuple[float, float] | None] = []
        """Of this pass, with their samples: one for each call of ``dist.backward``; None where it counted nothing."""
        self._spike: Spike | None = None

    @property
    def _record(self) -> SpikeRecord:
        return self.context.run.course.spikes or SpikeRecord()

    def begin(self) -> None:
        context, record = self.context, self._record
        data = f"{context.source.digest}/{context.strategy.spec.hyperparameters.batch_size}"
        logged = context.health.skips
        record = context.run.course.spikes = replace(
            record,
            data=data,
            histories=record.histories if record.data == data else (),
            began_step=context.run.state.step if record.began_step is None else record.began_step,
            unlogged=tuple(
                one for one in record.unlogged if not step_ranges.range_of(logged, one[1])
            ),
        )
        # Those who reported them may have died with their nodes. The log takes each once.
        for generation, step in record.unlogged:
            reason = f"step {step}: a spike of the loss; its batch was left out"
            anomaly = self._anomaly(step, Response(Remedy.NONE, reason, ((step, step),)))
            context.send(replace(anomaly, generation=min(generation, anomaly.generation)))
        self._respond_if_overdue()

    def before_step(self, shards: Sequence[LocalBatch]) -> None:
        self._losses, self._spike = [], None
        if not self._is_scaled:
            self.context.strategy.probe.is_on = True

    def before_update(self, totals: StepTotals) -> None:
        dist, call = self.context.dist, len(self._losses)
        if not (
            dist.has_gradients or dist.is_halfway
        ):  # train_step has left the batch out by itself
            return
        self._losses.append((totals.loss, totals.samples) if totals.counted else None)
        if self._spike is not None or not (finding := self._finding(totals, call)):
            return
        step = self.context.run.state.step + 1
        if not all_can_go_back(self.context):
            self._spike = Spike(step, finding, is_applied=True)
            return
        self.context.requests.audit()
        self._spike = Spike(step, finding)
        raise StepSkipped

    def before_skip(self, save: Callable[[], None]) -> None:
        assert self._spike is not None
        self.context.requests.compare_holders()
        response = self._response(self._spike)
        if response.remedy is Remedy.STOP:
            save()
        self.context.report(self._anomaly(self._spike.step, response))

    def count_step(self) -> None:
        record, spike, losses = self._record, self._spike, self._losses
        self._losses, self._spike = [], None
        if spike is None:
            record = replace(record, histories=self._histories_after(losses))
        elif spike.is_applied:
            record = replace(record, overdue=spike.finding)
        else:
            found = (self.context.group.generation, spike.step)
            record = replace(record, unlogged=(*record.unlogged, found))
        self.context.run.course.spikes = record

    def after_step(self, totals: StepTotals) -> None:
        self._respond_if_overdue()

    @property
    def _is_scaled(self) -> bool:
        """A loss scale makes gradients overflow on purpose, and deals with them."""
        return scales_loss(self.context.strategy.adapter, self.context.run.state)

    def _finding(self, totals: StepTotals, call: int) -> str:
        histories = self._record.histories
        history = histories[call] if call < len(histories) else History()
        if totals.counted and (found := spike_in(history, totals.loss, totals.samples, self._rule)):
            return found
        if totals.has_finite_gradients or self._is_scaled:
            return ""
        return f"the loss is {totals.loss:.6g}, and its gradients are not finite"

    def _histories_after(self, losses: Sequence[tuple[float, float] | None]) -> tuple[History, ...]:
        histories, watched = list(self._record.histories), losses[:MAX_WATCHED_CALLS]
        histories += [History()] * (len(watched) - len(histories))
        for call, seen in enumerate(watched):
            if seen is not None:
                histories[call] = histories[call].after(*seen, self._rule)
        return tuple(histories)

    def _respond_if_overdue(self) -> None:
        if finding := self._record.overdue:
            self.context.requests.compare_holders()
            spike = Spike(self.context.run.state.step, finding, is_applied=True)
            self.context.report(self._anomaly(spike.step, self._response(spike)))

    def _response(self, spike: Spike) -> Response:
        context, record = self.context, self._record
        past = Past(
            skips=step_ranges.merged(context.run.course.skips, given_skips(context.strategy.spec)),
            own_skips=step_ranges.merged(
                context.health.skips, (step for _, step in record.unlogged)
            ),
            rollbacks=[
                one.step for one in context.health.rollbacks if one.kind is FailureKind.SPIKE
            ],
            began_step=record.began_step or 0,
        )
        return respond(spike, past, self._rule)

    def _anomaly(self, step: int, response: Response) -> Anomaly:
        return Anomaly(
            kind=FailureKind.SPIKE,
            generation=self.context.group.generation,
            step=step,
            reason=response.reason,
            remedy=response.remedy,
            trusted_step=response.trusted_step,
            skips=response.skips,
        )
