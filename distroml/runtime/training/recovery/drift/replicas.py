"""Decides when the ranks align their copies of the state, which only differences in rounding require."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass

from distroml.model.nodes.platforms import Platform, round_alike, with_step
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.training.loop.run_state import Run
from distroml.runtime.training.loop.strategy import Strategy
from distroml.runtime.training.recovery.drift.alignment import Inspector, align
from distroml.runtime.training.state import arithmetic_flags
from distroml.runtime.training.state.train_state import optimizers_of

ALIGN_EVERY_N_STEPS = 100


@dataclass
class Replicas:
    """Tracks whether the ranks' copies of the state drift apart during one generation, and aligns them."""

    platforms: Sequence[Platform] = ()
    """The platform of each rank."""
    have_drifted: bool = False
    """Whether the copies that the ranks joined with may differ, even if these ranks round identically."""
    attach: Callable[[], None] = lambda: None
    """A callback that hooks into the run's model again, after the adapter has replaced it or an optimizer."""
    inspectors: Sequence[Inspector] = ()
    _has_noted: bool = False
    _has_warned: bool = False

    def __post_init__(self) -> None:
        self.round_alike = round_alike(self.platforms)
        self.drift = not self.round_alike and arithmetic_flags.aligns_replicas()
        """Whether the copies are aligned during training. Jobs of the first arithmetic version align only at the end.
        """

    def begin(self, strategy: Strategy, run: Run) -> None:
        """Warn if the ranks round differently, and align copies that drifted in earlier generations."""
        if not self.round_alike and strategy.rank_context.group.rank == 0:
            kinds = "; ".join(dict.fromkeys(map(str, self.platforms)))
            say(
                f"the ranks round differently, so the exact result depends on which rank computes what: {kinds}"
            )
        if self.have_drifted:
            run.control.may_have_drifted = True
            if arithmetic_flags.aligns_replicas():
                self.align(strategy, run, compares=False)

    def note_step(self, run: Run, step: int) -> None:
        """Record this generation's platforms in the run, after its first completed step."""
        if not self._has_noted:
            self._has_noted, control = True, run.control
            control.platforms = with_step(control.platforms, self.platforms, step)
            control.may_have_drifted |= not self.round_alike

    @property
    def differ_at_the_end(self) -> bool:
        return not self.round_alike or (
            self.have_drifted and not arithmetic_flags.aligns_replicas()
        )

    def align(self, strategy: Strategy, run: Run, *, compares: bool = True) -> None:
        """Make all copies of the run's state identical, with ``alignment.align``.

        Args:
            compares: whether a difference between ranks that round identically is a fault.
        """
        compares &= self.drift
        for inspector in self.inspectors if compares else ():
            inspector.before_alignment()
        before = (run.state.model, *optimizers_of(run.state).values())
        roundings = [platform.rounding for platform in self.platforms] if compares else []
        state, warning = align(strategy, run.state, roundings, self.inspectors)
        run.state.become(state)
        if before != (state.model, *optimizers_of(state).values()):
            self.attach()
        for inspector in self.inspectors:
            inspector.after_alignment()
        if warning and not self._has_warned:
            self._has_warned = True
            say(f"step {run.state.step}: {warning}")
