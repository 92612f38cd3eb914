"""The base class and the context of health checks.

All ranks make the same calls in the same order, and a check decides only from data that all of them share. So they
agree without the coordinator, which only receives the outcome.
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
    """Callbacks with which one check triggers another, on all ranks together. They do nothing if it is disabled."""

    audit: Callable[[], None] = lambda: None
    """A callback that audits the current step. Call it from ``before_update``.

    It raises ``StepRepeated`` unless the pass is confirmed or cannot be repeated. The audit check runs before its
    callers and repeats non-finite steps itself. So a later check sees non-finite totals only if the model really
    produces them, or if the step may not be repeated.
    """
    compare_holders: Callable[[], None] = lambda: None
    """A callback that compares the ranks' copies of the state to detect corruption. Call it from ``before_step``."""


@dataclass(frozen=True)
class CheckContext(RankView):
    """Everything that one rank's health checks can access during a generation."""

    effects: SideEffects
    """The side effects observed in the adapter's steps, over all generations of this process."""
    health: RunHealth
    platforms: Sequence[Platform]
    """The platform of each rank."""
    send: Callable[[Anomaly], None]
    handover: Handover = Handover()
    requests: Requests = field(default_factory=Requests)

    def suspect(self, rank: int) -> Suspect:
        return Suspect(rank=rank, node=self.strategy.rank_context.layout.nodes[rank])

    def report(self, anomaly: Anomaly) -> None:
        """Report ``anomaly`` as an incident. All ranks call this, so that the report survives the loss of any.

        Raises:
            CollectiveBroken: the anomaly's remedy ends the generation.
        """
        if self.dist.rank == 0:
            say(anomaly.reason)
        self.send(anomaly)
        if anomaly.remedy.ends_generation:
            raise CollectiveBroken(anomaly.reason)


class Check(StepObserver):
    """An observer that looks for one kind of silent failure during a generation."""

    repeats_steps = True
    """Whether the check needs trials, a ``Recorder`` or ``StepRepeated``, and so ``Strategy.repeats_steps``."""

    def __init__(self, context: CheckContext) -> None:
        self.context = context

    def before_alignment(self) -> None:
        """Called before the ranks align their copies of the state; see ``alignment.Inspector``."""

    def on_replacing(self, shipment: Shipment, own: Held, theirs: Tensor) -> None:
        """Called before this rank's tensor ``own`` is replaced by another rank's copy. It must not use collectives."""

    def after_alignment(self) -> None:
        """Called on all ranks after they have made their copies of the state identical, possibly before ``begin``."""
