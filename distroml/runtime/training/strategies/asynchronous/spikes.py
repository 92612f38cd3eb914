"""Spikes of the loss among workers that step by themselves.

The reports of a step show its loss while the step is still tentative. So a spike reaches neither a mean of models nor a server: all
ranks give up their tentative steps, and compute them again without it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence

from msgspec.structs import replace

from distroml.common import step_ranges
from distroml.model.jobs.health import Anomaly
from distroml.model.jobs.incidents import FailureKind
from distroml.runtime.training.health.check import CheckContext
from distroml.runtime.training.health.divergence.detector import History, finding_in
from distroml.runtime.training.health.divergence.responder import Responder
from distroml.runtime.training.health.divergence.responses import Spike
from distroml.runtime.training.health.repeats.permission import why_not_confirmed
from distroml.runtime.training.strategies.asynchronous.reports import ShardReport, means_of
from distroml.spec.health import Health

Screen = Callable[[int, Sequence[ShardReport]], None]
"""Is given each trained step in order, and raises ``SpikeFound``. Any one thread may call it."""


class SpikeFound(Exception):
    """Raised on all ranks for the same step."""

    def __init__(self, spike: Spike, shards: Sequence[ShardReport]) -> None:
        super().__init__(spike.finding)
        self.spike, self.shards = spike, shards


class TentativeSpikes:
    """Lives for one generation.

    Args:
        confirms: a spike counts only once it has been computed twice, so that a host's error is not taken for bad data.
    """

    def __init__(self, context: CheckContext, *, confirms: bool) -> None:
        self._context, self._confirms = context, confirms
        self.responder = Responder(context)
        self._doubted: dict[int, Sequence[ShardReport]] = {}
        self._pending: set[int] = set()
        """Not in the run's state before it has passed them: a failure may keep a rank from hearing of one."""

    def screen(self) -> Screen:
        """For the steps that follow those of the run."""
        history, rule = self.responder.record.history_of(0), self.responder.rule
        watches_gradients = self.responder.watches_gradients

        def screen(step: int, shards: Sequence[ShardReport]) -> None:
            nonlocal history
            if finding := _finding(history, shards, rule, watches_gradients=watches_gradients):
                raise SpikeFound(Spike(step, finding), shards)
            history = _after(history, shards, rule)

        return screen

    def is_certain(self, own: Iterable[ShardReport]) -> bool:
        """Whether a step with these shards is a spike, whatever the others report."""
        return any(
            (one.samples and one.counted and not math.isfinite(one.means["loss"]))
            or (not one.has_finite_gradients and self.responder.watches_gradients)
            for one in own
        )

    def respond(self, found: SpikeFound, save: Callable[[], None]) -> bool:
        """Once the tentative steps are given up. Returns whether to skip the step; see ``Responder.respond``."""
        step = found.spike.step
        if self._confirms and step not in self._doubted and not why_not_confirmed(self._context):
            self._doubted[step] = found.shards
            return False
        self._doubted.pop(step, None)
        self.responder.respond(found.spike, save, step_ranges.merged(self._pending))
        self._pending.add(step)
        return True

    def accept(self, step: int, shards: Sequence[ShardReport]) -> None:
        """A trained step has become part of the run."""
        responder = self.responder
        history = _after(responder.record.history_of(0), shards, responder.rule)
        responder.record = replace(responder.record, histories=(history,))
        if (doubted := self._doubted.pop(step, None)) is not None:
            self._context.report(self._miscalculation(step, doubted, shards))

    def accept_skipped(self, step: int) -> None:
        if step in self._pending:
            self._pending.remove(step)
            self.responder.note_skipped(step)

    def _miscalculation(
        self, step: int, wrong: Sequence[ShardReport], sound: Sequence[ShardReport]
    ) -> Anomaly:
        """A host is blamed only if those of other nodes have repeated their results."""
        context = self._context
        differing = {
            context.dist.shards.owner_of(shard)
            for shard, (one, other) in enumerate(zip(wrong, sound, strict=True))
            if one.means["loss"] != other.means["loss"] or not one.has_finite_gradients
        }
        suspects = tuple(map(context.suspect, sorted(differing)))
        nodes = {one.node for one in suspects}
        is_blamed = len(nodes) == 1 < len(set(context.strategy.rank_context.layout.nodes))
        where = f" on node {suspects[0].node}" if is_blamed else ""
        return Anomaly(
            kind=FailureKind.MISCALCULATION,
            generation=context.group.generation,
            step=step,
            reason=f"step {step} had a spike of the loss{where}, and none when it was computed again; training goes on with that result",
            suspects=suspects if is_blamed else (),
        )


def _finding(
    history: History, shards: Sequence[ShardReport], rule: Health, *, watches_gradients: bool
) -> str:
    are_finite = all(one.has_finite_gradients for one in shards)
    return finding_in(
        history,
        means_of(shards)["loss"],
        sum(one.samples for one in shards),
        rule,
        has_counted=any(one.counted for one in shards),
        has_sound_gradients=are_finite or not watches_gradients,
    )


def _after(history: History, shards: Sequence[ShardReport], rule: Health) -> History:
    if not any(one.counted for one in shards):
        return history
    return history.after(means_of(shards)["loss"], float(sum(one.samples for one in shards)), rule)
