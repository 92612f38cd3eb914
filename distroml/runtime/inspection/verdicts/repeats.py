"""Verdicts on spoiled weights for which a script's ranks go back to their snapshot, and on what the repeat has shown."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from distroml.common.text.quantities import counted
from distroml.model.jobs.evidence.repeats import Repeat, Sign, Spoiling, StepBatch
from distroml.model.nodes.names import in_users_words
from distroml.runtime.inspection.verdicts.verdict import (
    MAX_NAMED_HOSTS,
    Setting,
    Verdict,
    VerdictKind,
)

_SIGNS: Final = {
    Sign.REPLICA: "No other replica had the weights of {who}.",
    Sign.EITHER: "Only two ranks have these replicas, so either may be wrong.",
    Sign.LOSS: "In step {step}, the loss was not finite on {who} alone.",
    Sign.GRADIENTS: "All losses were finite, but the gradients of {who} were not, before they were summed.",
}


def explain(repeat: Repeat, setting: Setting) -> Verdict:
    """Return the verdict on a repeat that is about to begin, has passed, or has met its fault again."""
    spoiling = repeat.again or repeat.first
    kind = VerdictKind.REPLICAS if spoiling.is_finite else VerdictKind.NOT_FINITE
    ranks = () if spoiling.sign is Sign.EITHER else spoiling.ranks
    evidence = [_origin(spoiling, setting, is_traced=repeat.again is not None)]
    if not repeat.is_over:
        summary = f"{_what(spoiling, setting)}, so the ranks go back to step {spoiling.good_step} to see whether that recurs"
        return setting.verdict(kind, ranks, summary, evidence)
    if repeat.again is None:
        summary = f"{_what(spoiling, setting)}, but not when the ranks repeated that from step {spoiling.good_step}"
        evidence.append("The run goes on from the repeated steps, which the fault has not touched.")
        advice = _after_passing(repeat, setting)
    else:
        summary = f"{_what(spoiling, setting)}, also when the ranks repeated that"
        evidence += _of_recurrence(repeat.again, repeat)
        advice = _after_recurrence(repeat.again)
    if repeat.gpu_finding:
        evidence.append(
            f"The probe found: {in_users_words(repeat.gpu_finding, setting.launcher_host)}."
        )
    return setting.verdict(kind, ranks, summary, evidence, advice)


def _what(spoiling: Spoiling, setting: Setting) -> str:
    first, last = spoiling.good_step + 1, spoiling.step
    when = f"in step {last}" if first >= last else f"between steps {first} and {last}"
    who = setting.who(spoiling.ranks)
    if spoiling.sign is Sign.EITHER:
        return f"the replicas of {who} came apart {when}"
    if spoiling.is_finite:
        return f"the replica of {who} departed from the others {when}"
    return f"the weights stopped being finite {when}" + (
        f", first on {who}" if spoiling.sign else ""
    )


def _origin(spoiling: Spoiling, setting: Setting, *, is_traced: bool) -> str:
    if spoiling.sign is not None:
        more = spoiling.origin_count - len(spoiling.origins)
        who = setting.who(spoiling.ranks) + f" and {more} more" * (more > 0)
        return _SIGNS[spoiling.sign].format(who=who, step=spoiling.sign_step)
    if spoiling.origin_count:
        return "It began on all ranks at once."
    if is_traced:
        return "All losses and gradients were finite, so the optimizer or code that changes the weights is the source."
    return "No loss shows on which rank it began."


def _of_recurrence(again: Spoiling, repeat: Repeat) -> Iterator[str]:
    if again.parameter:
        yield f"The first parameter with NaN or infinity is {again.parameter}."
    yield from map(_samples, again.batches)
    if repeat.is_kept:
        yield f"The state of step {again.good_step} is the last sound one, and goes to the state directory."
    elif not again.is_finite:
        yield f"The snapshot of step {again.good_step} stays in memory, and a restart would begin there."
    yield "The run goes on as it would under torchrun."


def _samples(batch: StepBatch) -> str:
    had = f"In that step, rank {batch.rank} took batch {batch.number} of its loader's pass"
    if not batch.indices:
        return f"{had}."
    more = batch.size - len(batch.indices)
    rest = f" and {counted(more, 'other')}" if more > 0 else ""
    return f"{had}, with the sample{'s' * (batch.size > 1)} {', '.join(batch.indices)}{rest}."


def _after_passing(repeat: Repeat, setting: Setting) -> str:
    hosts = setting.hosts(repeat.first.ranks)
    is_few = 0 < len(hosts) <= MAX_NAMED_HOSTS
    advice = f"If it happens on {' or '.join(hosts)} again, replace that host." if is_few else ""
    advice = advice or "If it happens again, test the hosts."
    if repeat.is_exact:
        return advice
    return f"{advice} The kernels need not be deterministic, so the training may also be on the edge of an overflow."


def _after_recurrence(again: Spoiling) -> str:
    if again.is_finite:
        return (
            "Look for code that changes weights, gradients or rates on one rank alone in that step."
        )
    first = (
        "Look at those samples."
        if again.sign and again.batches
        else "Check the learning rate and the precision."
    )
    return f"{first} torch.autograd.detect_anomaly() finds the operation."
