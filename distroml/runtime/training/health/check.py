"""``Check``: what the step loop calls to look for one kind of failure that does not crash.

All ranks make the same calls in the same order, and a check decides from what all of them know. So they agree without the
coordinator, which only hears the outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field

from torch import Tensor

from distroml.model.jobs.health import Anomaly, RunHealth, Suspect
from distroml.model.nodes.platforms import Platform
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.batches.indexed import BatchSource, LocalBatch
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.recovery.drift.alignment import Shipment
from distroml.runtime.training.recovery.holdings import Handover, Held
from distroml.runtime.training.step.dist import Dist
from distroml.runtime.training.step.notes import StepTotals
from distroml.runtime.training.step.stop_request import StepWithdrawn


class StepRepeated(StepWithdrawn):
    """Raised on all ranks before the update, to compute the step once more."""


@dataclass
class Requests:
    """What one check may ask of another. All ranks ask together; nothing happens if that check does not run."""

    audit: Callable[[], None] = lambda: None
    """In ``before_update``: have this step audited. It raises ``StepRepeated``, unless the pass is confirmed or cannot be.

    Audits come first among the checks, and ask for that by themselves where ``StepTotals.is_finite`` is false. So such totals
    reach a later check only if they are the model's own, or if the job does not let them be computed again.
    """
    compare_holders: Callable[[], None] = lambda: None
    """In ``before_step``: make sure that the state is not damaged."""


@dataclass(frozen=True)
class CheckContext:
    """What the checks of one rank work with, for one generation."""

    strategy: Strategy
    run: Run
    source: BatchSource
    dist: Dist
    health: RunHealth
    platforms: Sequence[Platform]
    """Of each rank."""
    send: Callable[[Anomaly], None]
    handover: Handover = Handover()
    requests: Requests = field(default_factory=Requests)

    @property
    def group(self) -> RankGroup:
        """Unlike ``dist.group`` it may be used before the update."""
        return self.strategy.seat.group

    def suspect(self, rank: int) -> Suspect:
        return Suspect(rank=rank, node=self.strategy.seat.layout.nodes[rank])

    def report(self, anomaly: Anomaly) -> None:
        """Make an incident of it. All ranks call this, so that the loss of one does not lose it.

        Raises:
            CollectiveBroken: its remedy ends the generation.
        """
        if self.dist.rank == 0:
            say(anomaly.reason)
        self.send(anomaly)
        if anomaly.remedy.ends_generation:
            raise CollectiveBroken(anomaly.reason)


class Check:
    """Lives for one generation. Each method may exchange with the other ranks."""

    repeats_steps = True
    """Whether it needs trials, a ``Recorder`` or ``StepRepeated``. It is then left out unless ``Strategy.repeats_steps``."""

    def __init__(self, context: CheckContext) -> None:
        self.context = context

    @property
    def is_auditing(self) -> bool:
        """Whether it audits one step in ``audit_interval``. Earlier checkpoints then become verified as the run goes on."""
        return False

    def begin(self) -> None:
        """The ranks have agreed on the state."""

    def after_reading(self, seconds: float) -> None:
        """This rank took so long to get its shards of the next step."""

    def before_step(self, shards: Sequence[LocalBatch]) -> None:
        """This rank is about to compute these shards; again after ``StepRepeated``."""

    def after_trials(self) -> None:
        """All checks have had ``before_step``, and the pass that counts begins."""

    def before_update(self, totals: StepTotals) -> None:
        """The step's gradients are summed, and no optimizer has used them.

        Raises:
            StepRepeated: the step is undone and begins again.
        """

    def before_skip(self, save: Callable[[], None]) -> None:
        """``StepSkipped`` has undone the step. ``save`` makes a checkpoint of the state, and waits for it."""

    def count_step(self) -> None:
        """A step, trained or skipped, has become part of the state. No other rank may be needed."""

    def after_step(self, totals: StepTotals) -> None:
        """The step is complete, and was not skipped."""

    def wants_meeting(self, step: int) -> bool:
        """Whether ranks that run ahead of each other are to meet after ``step``, for ``between_steps``."""
        return False

    def between_steps(self) -> None:
        """The ranks have met after a step, under any strategy, and have not evaluated yet."""

    def before_alignment(self) -> None:
        """This and the next two are those of an ``alignment.Inspector``."""

    def on_replacing(self, shipment: Shipment, own: Held, theirs: Tensor) -> None:
        """Only on the ranks concerned, so it must not exchange."""

    def after_alignment(self) -> None:
        """May come before ``begin``."""

    def before_handing_on(self) -> None:
        """The state is about to become a checkpoint, the next generation's, or the result. May be called again."""

    def fingerprints(self) -> Mapping[str, int]:
        """What ``before_handing_on`` has just found sound, by stored name. A checkpoint's copies must still be that."""
        return {}

    def close(self) -> None:
        """The generation is over, maybe within a step. No other rank may be needed."""
