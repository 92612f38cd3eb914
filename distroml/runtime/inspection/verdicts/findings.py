"""Verdicts on the signs that a script's ranks do not train as it means them to."""

from __future__ import annotations

from typing import Final

from distroml.common.text.quantities import counted, numbered
from distroml.model.jobs.evidence.replicas import (
    Apart,
    SameBatches,
    SameOrder,
    ScriptFinding,
    Skips,
    Spare,
    Why,
)
from distroml.runtime.inspection.verdicts import repeats
from distroml.runtime.inspection.verdicts.verdict import Setting, Verdict, VerdictKind

_WHY: Final = {
    Why.BYPASS: (
        "their gradients are not averaged, since no forward pass goes through DistributedDataParallel",
        "Call the wrapper itself, and not its .module, a method of that, or an unwrapped model.",
    ),
    Why.NO_SYNC: (
        "their gradients are not averaged, since every forward pass of a step is under no_sync",
        "Run the last forward and backward pass of each step outside of no_sync.",
    ),
    Why.NOT_SUMMED: (
        "their gradients differ at the update",
        "Look for parameters that were unfrozen or moved to another device after the model was wrapped, or that get a "
        "gradient outside of its forward pass, and for code that changes the gradients of one rank alone.",
    ),
    Why.OPTIMIZER_STEP: (
        "their optimizers began at different steps",
        "Load the same checkpoint, with the optimizer and the scheduler, on every rank.",
    ),
    Why.RATES: (
        "their learning rates differ",
        "Create, load and step the scheduler on every rank, and give it only values that all ranks share.",
    ),
    Why.OPTIMIZER_STATE: (
        "their optimizers began with different states",
        "Load the optimizer's state on every rank.",
    ),
    Why.AT_START: (
        "their weights differed before their first update",
        "Load or initialize the weights on every rank alike, or do so before you wrap the model.",
    ),
    Why.ROUNDING: (
        "their processors round differently, so that equal gradients give them different updates",
        "Give all hosts the same processors, torch and threads.",
    ),
    Why.OWN_CHANGE: (
        "their weights came apart although their gradients and learning rates are equal",
        "Look for code that changes weights or skips an update on some ranks alone, and for an optimizer that draws "
        "random numbers. If there is none, test the hardware.",
    ),
}


def explain(finding: ScriptFinding, setting: Setting) -> Verdict | None:
    """Return the verdict on a finding, or None if it is of a kind that a later version has added."""
    if finding.repeat:
        return repeats.explain(finding.repeat, setting)
    if finding.apart:
        return _apart(finding.apart, setting)
    if finding.same_batches:
        return _same_batches(finding.same_batches, setting)
    if finding.same_order:
        return _same_order(finding.same_order, setting)
    if finding.skips:
        return _skips(finding.skips, setting)
    return _spare(finding.spare, setting) if finding.spare else None


def _apart(found: Apart, setting: Setting) -> Verdict:
    cause, advice = _WHY[found.why]
    what = "train different models" if found.has_replicas else "do not update their model alike"
    evidence = [_course(found), _values(found)]
    if found.parameters:
        count, total = found.parameters
        name = f", first in {found.parameter}" if found.parameter else ""
        share = "all" if count == total else f"at least {count} of"
        evidence.append(f"They differ in {share} {counted(total, 'parameter')}{name}.")
    if found.odd:
        evidence.append(f"All agree but for {setting.who(found.odd)}.")
    if found.line:
        evidence.append(f"The optimizer steps at {found.line}.")
    advice += _silencing(setting, "replicas" if found.has_replicas else "rates", _if_meant(found))
    summary = f"{numbered('rank', found.ranks)} {what}: {cause}"
    return setting.verdict(
        VerdictKind.REPLICAS, found.odd, summary, [*filter(None, evidence)], advice
    )


def _if_meant(found: Apart) -> str:
    return (
        "If the script averages the weights now and then"
        if found.why is Why.NO_SYNC
        else "If this is intended"
    )


def _course(found: Apart) -> str:
    if not found.has_replicas:
        return f"That was first seen at step {found.step}."
    course = f"were equal at step {found.equal_step}, but not at step {found.step}"
    if found.equal_step is None:
        course = f"differed at step {found.step}"
    elif found.equal_step == found.step - 1:
        course = f"were equal before step {found.equal_step}, but not after it"
    still = f" They still differed at step {found.last_step}." * (found.last_step > found.step)
    return f"Their weights {course}.{still}"


def _values(found: Apart) -> str:
    if not found.values:
        return ""
    subject = (
        "The learning rate was" if found.why is Why.RATES else "The optimizer's count of steps was"
    )
    return (
        f"{subject} {' and '.join(f'{value:.10g} on rank {rank}' for rank, value in found.values)}."
    )


def _same_batches(found: SameBatches, setting: Setting) -> Verdict:
    where = f" at {found.line}" if found.line else ""
    evidence = (
        f"From step {found.step} to step {found.last_step}, their models got the same inputs{where}, although "
        f"{found.size} ranks average their gradients."
    )
    advice = (
        "Use a DistributedSampler with the global rank, split the stream by rank, or add the rank to the seed that "
        f"draws the batches.{_silencing(setting, 'batches')}"
    )
    summary = (
        f"{numbered('rank', found.ranks)} get the same batches, and so repeat each other's work"
    )
    return setting.verdict(VerdictKind.DATA, (), summary, [evidence], advice)


def _same_order(found: SameOrder, setting: Setting) -> Verdict:
    cause = "always gets the same number" if found.has_epoch else "is never called"
    where = f" at {found.line}" if found.line else ""
    return setting.verdict(
        VerdictKind.DATA,
        (),
        f"every epoch has the same order although the sampler shuffles: its set_epoch {cause}",
        [f"The pass that began{where} with step {found.step} repeats the order of the one before."],
        f"Call sampler.set_epoch(epoch) before each epoch.{_silencing(setting, 'order')}",
    )


def _skips(found: Skips, setting: Setting) -> Verdict:
    share = f"{found.bad} of the last {found.attempts}"
    if found.scale is None:
        summary = f"the gradients keep being NaN since step {found.step}"
        evidence = f"Their norm was NaN {share} times that the script clipped them."
    else:
        summary = (
            f"updates keep being skipped since step {found.step}: the gradients are not finite"
        )
        evidence = f"GradScaler has skipped {share} updates, and its scale is {found.scale:g}."
    advice = (
        "torch.autograd.detect_anomaly() finds the operation. If float16 overflows, use bfloat16."
    )
    advice += _silencing(setting, "updates")
    return setting.verdict(VerdictKind.NOT_FINITE, (), summary, [evidence], advice)


def _spare(found: Spare, setting: Setting) -> Verdict:
    new, former = setting.host(found.node), setting.host(found.former_node)
    platforms = (
        f"The new host has {found.platform}, and the former one had {found.former_platform}."
    )
    if found.platform == found.former_platform:
        platforms = (
            f"Both have {found.platform}, so compare their libraries, drivers and variables."
        )
    return setting.verdict(
        VerdictKind.ROUNDING,
        found.ranks,
        f"host {new} rounds differently from host {former}, whose {numbered('rank', found.ranks)} it has taken over",
        [
            "A fixed sample of products and sums has other bits there, so the run may not end as it would have.",
            platforms,
        ],
        f"For the same bits, give spares the same processors, torch and threads.{_silencing(setting, 'rounding')}",
    )


def _silencing(setting: Setting, feature: str, condition: str = "If this is intended") -> str:
    how = (
        f"add --hooks-off {feature}" if setting.is_launched else f"set DISTROML_HOOKS_OFF={feature}"
    )
    return f" {condition}, {how}."
