"""Detects loss spikes among workers that take steps independently.

A step's reports show its loss while the step is still tentative, so a spike never reaches a model average or a server.
All ranks discard their tentative steps, and recompute them without the spike.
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
"""A callback that checks each trained step in order, and raises ``SpikeFound``. It may run in any one thread."""


class SpikeFound(Exception):
    """A tentative step has a loss spike. All ranks raise this for the same step."""

    def __init__(self, spike: Spike, shards: Sequence[ShardReport]) -> None:
        super().__init__(spike.finding)
        self.spike, self.shards = spike, shards


class TentativeSpikes:
    """Detects and handles loss spikes in steps that are computed but not yet part of the run.

    Args:
        confirms: whether a spike must recur in a second computation, so that a host's error is not mistaken for bad
            data.
    """

    def __init__(self, context: CheckContext, *, confirms: bool) -> None:
        self._context, self._confirms = context, confirms
        self.responder = Responder(context)
        self._doubted: dict[int, Sequence[ShardReport]] = {}
        self._pending: set[int] = set()
        """Steps that will be skipped. They enter the run's state only once passed, since a failure may hide one from a
        rank.
        """

    def screen(self) -> Screen:
        """Return a callback that checks the steps after the last accepted one for spikes."""
        history, rule = self.responder.record.history_of(0), self.responder.rule
        watches_gradients = self.responder.watches_gradients

        def screen(step: int, shards: Sequence[ShardReport]) -> None:
            nonlocal history
            if finding := _finding(history, shards, rule, watches_gradients=watches_gradients):
                raise SpikeFound(Spike(step, finding), shards)
            history = _after(history, shards, rule)

        return screen

    def is_certain(self, own: Iterable[ShardReport]) -> bool:
        """Return whether this rank's reports alone prove a spike, through a non-finite loss or gradient."""
        return any(
            (report.samples and report.counted and not math.isfinite(report.means["loss"]))
            or (not report.has_finite_gradients and self.responder.watches_gradients)
            for report in own
        )

    def respond(self, found: SpikeFound, save: Callable[[], None]) -> bool:
        """Handle a spike, and return whether to skip its step rather than recompute it (see ``Responder.respond``).

        Call this after the tentative steps were discarded.
        """
        step = found.spike.step
        if self._confirms and step not in self._doubted and not why_not_confirmed(self._context):
            self._doubted[step] = found.shards
            return False
        self._doubted.pop(step, None)
        self.responder.respond(found.spike, save, step_ranges.merged(self._pending))
        self._pending.add(step)
        return True

    def accept(self, step: int, shards: Sequence[ShardReport]) -> None:
        """Add an accepted step to the loss history, and report a miscalculation if its earlier spike did not recur."""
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
        self, step: int, wrong: Sequence[ShardReport], correct: Sequence[ShardReport]
    ) -> Anomaly:
        """Return the anomaly for a spike that did not recur. A host is blamed only if all others reproduced their
        results.
        """
        context = self._context
        differing = {
            context.dist.shards.owner_of(shard)
            for shard, (first, second) in enumerate(zip(wrong, correct, strict=True))
            if first.means["loss"] != second.means["loss"] or not first.has_finite_gradients
        }
        suspects = tuple(map(context.suspect, sorted(differing)))
        nodes = {suspect.node for suspect in suspects}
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
    are_finite = all(report.has_finite_gradients for report in shards)
    return finding_in(
        history,
        means_of(shards)["loss"],
        sum(report.samples for report in shards),
        rule,
        has_counted=any(report.counted for report in shards),
        has_sound_gradients=are_finite or not watches_gradients,
    )


def _after(history: History, shards: Sequence[ShardReport], rule: Health) -> History:
    if not any(report.counted for report in shards):
        return history
    return history.after(
        means_of(shards)["loss"], float(sum(report.samples for report in shards)), rule
    )
