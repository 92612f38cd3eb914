"""``Responder``: keeps a run's ``SpikeRecord``, and does about a spike what ``health.on_divergence`` says."""

from __future__ import annotations

from collections.abc import Callable

from msgspec.structs import replace

from distroml.common import step_ranges
from distroml.common.step_ranges import Ranges
from distroml.model.jobs.health import Anomaly, Remedy
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.divergence.record import SpikeRecord
from distroml.runtime.training.health.divergence.responses import Past, Response, Spike, respond
from distroml.runtime.training.loop.finiteness import scales_loss
from distroml.spec.health import given_skips


class Responder:
    """The record changes only as a step becomes part of the run, so an interrupted step leaves no trace in it."""

    def __init__(self, context: CheckContext) -> None:
        self._context = context
        self.rule = context.strategy.spec.health

    @property
    def record(self) -> SpikeRecord:
        return self._context.run.control.spikes or SpikeRecord()

    @record.setter
    def record(self, record: SpikeRecord) -> None:
        self._context.run.control.spikes = record

    @property
    def watches_gradients(self) -> bool:
        """A loss scale makes them overflow on purpose, and deals with that."""
        return not scales_loss(self._context.strategy.adapter, self._context.run.state)

    def begin(self) -> None:
        """Take up the record of an earlier generation or job."""
        context, record = self._context, self.record
        data = f"{context.source.digest}/{context.strategy.spec.hyperparameters.batch_size}"
        logged = context.health.skips
        record = self.record = replace(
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

    def respond(
        self, spike: Spike, save: Callable[[], None] = lambda: None, pending: Ranges = ()
    ) -> None:
        """Make an incident of it, and return if its step is to be skipped. All ranks call it between steps.

        Args:
            save: makes a checkpoint of the state, and waits for it.
            pending: spikes that are to be skipped, and that the run has not come to yet.

        Raises:
            CollectiveBroken: the run stops or rolls back.
        """
        context = self._context
        context.requests.compare_holders()
        response = respond(spike, self._past(pending), self.rule)
        if response.remedy is Remedy.STOP:
            save()
        context.report(self._anomaly(spike.step, response))

    def note_skipped(self, step: int) -> None:
        """The run has passed a spike."""
        found = (self._context.group.generation, step)
        self.record = replace(self.record, unlogged=(*self.record.unlogged, found))

    def _past(self, pending: Ranges) -> Past:
        context, record = self._context, self.record
        given, unlogged = given_skips(context.strategy.spec), (one for _, one in record.unlogged)
        return Past(
            skips=step_ranges.merged(context.run.control.skips, given, pending),
            own_skips=step_ranges.merged(context.health.skips, unlogged, pending),
            rollbacks=[
                one.step for one in context.health.rollbacks if one.kind is FailureKind.SPIKE
            ],
            began_step=record.began_step or 0,
        )

    def _anomaly(self, step: int, response: Response) -> Anomaly:
        return Anomaly(
            kind=FailureKind.SPIKE,
            generation=self._context.group.generation,
            step=step,
            reason=response.reason,
            remedy=response.remedy,
            trusted_step=response.trusted_step,
            skips=response.skips,
        )
