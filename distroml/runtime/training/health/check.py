"""``Check``: what the step loop calls to look for one kind of failure that does not crash.

All ranks make the same calls in the same order, and a check decides from what all of them know. So they agree without the
coordinator, which only hears the outcome.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field

from torch import Tensor

from distroml.model.jobs.health import Anomaly, RunHealth, Suspect
from distroml.model.nodes.platforms import Platform
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.communication.rendezvous import CollectiveBroken
from distroml.runtime.training.health.rank_view import RankView
from distroml.runtime.training.health.repeats.effects import SideEffects
from distroml.runtime.training.recovery.drift.alignment import Shipment
from distroml.runtime.training.recovery.holdings import Handover, Held
from distroml.runtime.training.step.observer import StepObserver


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
class CheckContext(RankView):
    """What the checks of one rank work with, for one generation."""

    effects: SideEffects
    """What the checks have seen of the adapter's steps, over all generations of this process."""
    health: RunHealth
    platforms: Sequence[Platform]
    """Of each rank."""
    send: Callable[[Anomaly], None]
    handover: Handover = Handover()
    requests: Requests = field(default_factory=Requests)

    def suspect(self, rank: int) -> Suspect:
        return Suspect(rank=rank, node=self.strategy.rank_context.layout.nodes[rank])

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


class Check(StepObserver):
    """An observer that looks for one kind of silent failure during a generation."""

    repeats_steps = True
    """Whether it needs trials, a ``Recorder`` or ``StepRepeated``. It is then left out unless ``Strategy.repeats_steps``."""

    def __init__(self, context: CheckContext) -> None:
        self.context = context

    def before_alignment(self) -> None:
        """This and the next two are those of an ``alignment.Inspector``."""

    def on_replacing(self, shipment: Shipment, own: Held, theirs: Tensor) -> None:
        """Only on the ranks concerned, so it must not exchange."""

    def after_alignment(self) -> None:
        """May come before ``begin``."""
