"""Decides whether a run stops, skips the step, rolls back or gives up after a loss spike. No I/O."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from distroml.common import step_ranges
from distroml.common.step_ranges import Ranges, steps_text
from distroml.model.jobs.health import Remedy
from distroml.spec.health import MAX_SKIP_RANGES, Health


class Spike(NamedTuple):
    step: int
    finding: str
    is_applied: bool = False
    """Whether the spike was detected only after an update that cannot be undone."""


class Past(NamedTuple):
    """The skips and rollbacks of a run before a spike."""

    skips: Ranges = ()
    """All steps that the run has skipped or will skip."""
    own_skips: Ranges = ()
    """The steps that this job has chosen to skip because of spikes."""
    rollbacks: Sequence[int] = ()
    """The steps of the spikes that have caused rollbacks."""
    began_step: int = 0


class Response(NamedTuple):
    remedy: Remedy
    reason: str
    skips: Ranges = ()
    trusted_step: int = 0


def respond(spike: Spike, past: Past, rule: Health) -> Response:
    """Return the response to ``spike`` under ``health.on_divergence``.

    The result depends on neither checkpoints nor time, so a run with failures skips the same batches.
    """
    description = f"step {spike.step}: {spike.finding}"
    if rule.on_divergence == "stop":
        when = "after its update" if spike.is_applied else "before its update"
        return Response(Remedy.STOP, f"{description}; health.on_divergence stops the job {when}")
    decide = _skip if rule.on_divergence == "skip" else _roll_back
    response = decide(spike, past, rule)
    if len(step_ranges.merged(past.skips, response.skips)) > MAX_SKIP_RANGES:
        response = _giving_up(f"it has skipped steps in {MAX_SKIP_RANGES} places. Mend the data")
    return response._replace(reason=f"{description}; {response.reason}")


def _skip(spike: Spike, past: Past, rule: Health) -> Response:
    since = step_ranges.back_from(past.skips, spike.step, rule.spike_window)
    recent = step_ranges.after(step_ranges.until(past.own_skips, spike.step - 1), since - 1)
    if step_ranges.count(recent) >= rule.max_skips:
        return _giving_up(
            f"it has just skipped {steps_text(recent)} (health.max_skips). If the weights are at fault, use "
            "on_divergence: rollback or a lower learning rate; if such a loss is sound, raise health.spike_min_rise"
        )
    skips = ((spike.step, spike.step),)
    if spike.is_applied:
        reason = (
            "its batch is left out, which needs a rollback since train_step had changed parameters"
        )
        return Response(Remedy.ROLL_BACK, reason, skips, spike.step - 1)
    return Response(Remedy.NONE, "its batch is left out", skips)


def _roll_back(spike: Spike, past: Past, rule: Health) -> Response:
    """Plan a rollback and the steps to skip, or give up after too many recent rollbacks.

    Only trained steps count toward the distance, so each rollback reaches further than the last.
    """
    before = rule.rollback_before_steps
    since = step_ranges.back_from(past.skips, spike.step, rule.spike_window + before)
    recent = step_ranges.merged(step for step in past.rollbacks if since <= step < spike.step)
    if step_ranges.count(recent) >= rule.max_rollbacks:
        return _giving_up(
            f"it has just rolled back from {steps_text(recent)} (health.max_rollbacks). Lower the learning rate or raise "
            "health.rollback_before_steps; if such a loss is sound, raise health.spike_min_rise"
        )
    first = max(past.began_step + 1, step_ranges.back_from(past.skips, spike.step, before))
    skips = ((first, spike.step + rule.rollback_after_steps),)
    return Response(Remedy.ROLL_BACK, f"{steps_text(skips)} will be skipped", skips, first - 1)


def _giving_up(why: str) -> Response:
    return Response(Remedy.STOP, f"the run keeps diverging: {why}")
