"""Carries out the ``health.on_divergence`` policy."""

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
    """Responds to loss spikes, and maintains the run's ``SpikeRecord``.

    The record changes only when a step becomes part of the run, so an interrupted step leaves no trace in it.
    """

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
        """Whether non-finite gradients count as a spike. Under a loss scale they are expected and handled."""
        return not scales_loss(self._context.strategy.adapter, self._context.run.state)

    def begin(self) -> None:
        """Adopt the record of an earlier generation or job, and report its unlogged spikes again."""
        context, record = self._context, self.record
        data = f"{context.source.digest}/{context.strategy.spec.hyperparameters.batch_size}"
        logged = context.health.skips
        record = self.record = replace(
            record,
            data=data,
            histories=record.histories if record.data == data else (),
            began_step=context.run.state.step if record.began_step is None else record.began_step,
            unlogged=tuple(
                spike for spike in record.unlogged if not step_ranges.range_of(logged, spike[1])
            ),
        )
        # The first reports may have been lost with their nodes. The log ignores duplicates.
        for generation, step in record.unlogged:
            reason = f"step {step}: a spike of the loss; its batch was left out"
            anomaly = self._anomaly(step, Response(Remedy.NONE, reason, ((step, step),)))
            context.send(replace(anomaly, generation=min(generation, anomaly.generation)))

    def respond(
        self, spike: Spike, save: Callable[[], None] = lambda: None, pending: Ranges = ()
    ) -> None:
        """Report ``spike`` as an incident. All ranks call this between steps, and skip the step if it returns.

        Args:
            save: writes a checkpoint and waits for it.
            pending: the steps of spikes that will be skipped, but that the run has not reached yet.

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
        """Record that the spike at ``step`` has been skipped."""
        spike = (self._context.group.generation, step)
        self.record = replace(self.record, unlogged=(*self.record.unlogged, spike))

    def _past(self, pending: Ranges) -> Past:
        context, record = self._context, self.record
        configured, unlogged = (
            given_skips(context.strategy.spec),
            (step for _, step in record.unlogged),
        )
        return Past(
            skips=step_ranges.merged(context.run.control.skips, configured, pending),
            own_skips=step_ranges.merged(context.health.skips, unlogged, pending),
            rollbacks=[
                rollback.step
                for rollback in context.health.rollbacks
                if rollback.kind is FailureKind.SPIKE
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
