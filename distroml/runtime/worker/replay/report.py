"""Builds the report of a replay by comparing its results with the recorded run. No I/O."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Literal

from msgspec import Struct

from distroml.common.text.quantities import counted, first_of
from distroml.model import Platform
from distroml.runtime.control.replay_order import Order
from distroml.spec.strategies import DECOUPLED

What = Literal["input", "weight", "output", "loss", "gradient", "update"]
Verdict = Literal["matched", "differs", "unproven"]
MAX_NAMED_MODULES = 5


class Sample(Struct, frozen=True, kw_only=True):
    position: int
    """The sample's position in its logical shard's batch, from 0."""
    index: int | None = None
    dataset: str | None = None
    """The registered dataset that ``index`` refers to."""


class Finding(Struct, frozen=True, kw_only=True):
    """The first value of a step that is not finite."""

    what: What
    value: str
    layer: str | None = None
    """The layer's name in ``named_modules``, or None if it is not part of the model."""
    layer_type: str | None = None
    weight: str | None = None
    operation: str | None = None
    """The backward operation, named as by ``torch.autograd.detect_anomaly``."""
    shard: int | None = None
    sample: Sample | None = None
    spoils_step: bool = True
    """Whether the loss or a weight's gradient is not finite as well."""
    event: int | None = None
    """The sequence number of this observation, which is the same in every replay."""


class Computed(Struct, kw_only=True):
    """The losses, digests and findings that a replay has collected."""

    losses: dict[int, float] = {}
    digests: dict[int, str] = {}
    platform: Platform | None = None
    changed_modules: list[str] = []
    has_moved_to_cpu: bool = False
    returns_own_loss: bool = False
    is_skipped: bool = False
    """Whether the original job skipped the requested step."""
    finding: Finding | None = None
    spoiled_after: int | None = None
    """The first earlier step after which a weight was not finite; 0 stands for the initial weights."""
    error: str | None = None


class Difference(Struct, frozen=True, kw_only=True):
    step: int
    what: Literal["loss", "state"]
    recorded: str
    replayed: str


class Report(Struct, frozen=True, kw_only=True):
    """The result of a replay, as ``--json`` prints it."""

    job_id: str
    step: int
    from_step: int
    verdict: Verdict
    loss: str | None
    """The loss of the requested step, as a string because JSON has no NaN."""
    compared_losses: int
    compared_states: list[int]
    first_difference: Difference | None
    causes: list[str]
    not_finite: Finding | None
    first_not_finite_step: int | None
    """The first replayed step with a non-finite loss, or that left non-finite weights."""
    skipped: bool
    error: str | None
    platform: Platform | None
    changed_modules: list[str]
    summary: list[str]


def report_of(order: Order, computed: Computed, recorded_digests: Mapping[int, str]) -> Report:
    """Build a replay's report by comparing its losses and state digests with those that the job recorded."""
    last = order.step - computed.is_skipped
    losses = {
        step: (float.fromhex(order.losses[step]), loss)
        for step, loss in computed.losses.items()
        if step in order.losses and step <= last and not _lacks_own_loss(order, computed)
    }
    states = {
        step: (recorded_digests[step], digest)
        for step, digest in computed.digests.items()
        if step in recorded_digests and not (computed.is_skipped and step > last)
    }
    differences = [
        Difference(step=step, what="loss", recorded=repr(recorded), replayed=repr(replayed))
        for step, (recorded, replayed) in losses.items()
        if recorded.hex() != replayed.hex()
    ] + [
        Difference(step=step, what="state", recorded=recorded, replayed=replayed)
        for step, (recorded, replayed) in states.items()
        if recorded != replayed
    ]
    first = min(differences, key=lambda difference: difference.step, default=None)
    on_the_way = {step: loss for step, loss in computed.losses.items() if step <= order.step}
    bad_losses = [step for step, loss in on_the_way.items() if not math.isfinite(loss)]
    report = Report(
        job_id=order.inputs.job_id,
        step=order.step,
        from_step=order.from_step,
        verdict="differs" if first else "matched" if losses or states else "unproven",
        loss=repr(on_the_way[order.step]) if order.step in on_the_way else None,
        compared_losses=len(losses),
        compared_states=sorted(states),
        first_difference=first,
        causes=list(_causes(order, computed, first.step)) if first else [],
        not_finite=computed.finding,
        first_not_finite_step=min(
            filter(None, (*bad_losses, computed.spoiled_after)), default=None
        ),
        skipped=computed.is_skipped,
        error=computed.error,
        platform=computed.platform,
        changed_modules=computed.changed_modules,
        summary=[],
    )
    is_covered = order.step in losses or any(step >= order.step for step in states)
    report.summary.extend(_of_proof(report, _lacks_own_loss(order, computed), is_covered))
    report.summary.extend(_of_step(report, order, computed))
    return report


def _lacks_own_loss(order: Order, computed: Computed) -> bool:
    """Return whether the replay cannot reproduce the recorded mean of the losses that ``train_step`` returned.

    On one rank, ``train_step`` returns only for the last shard, unless the shards step independently.
    """
    spec = order.spec
    are_apart = spec.distributed.kind in DECOUPLED
    return computed.returns_own_loss and spec.resources.workers > 1 and not are_apart


def _causes(order: Order, computed: Computed, step: int) -> Iterator[str]:
    """Yield possible causes of a difference at ``step``, the most likely first."""
    if computed.changed_modules:
        yield f"The code has changed, in {first_of(computed.changed_modules, MAX_NAMED_MODULES)}."
    if computed.has_moved_to_cpu:
        yield "The job ran on GPUs, and this machine's processor rounds differently."
        return
    used = [
        use.platform
        for use in order.inputs.platforms
        if use.first_step <= step and (use.last_step is None or use.last_step > order.from_step)
    ]
    here = computed.platform
    if others := [
        platform for platform in used if here is not None and platform.rounding != here.rounding
    ]:
        yield f"The job ran on {others[0]}, which rounds differently than {here}."
    elif not used:
        yield f"The job has not recorded its processors and torch. They may round differently than {here}."
    if order.spec.backend == "nccl" and not order.spec.resources.deterministic_kernels:
        yield "The job's kernels are not deterministic (resources.deterministic_kernels)."
    if others or computed.changed_modules:
        return
    if order.spec.entrypoint or order.spec.framework != "pytorch":
        yield (
            "Files or packages that the job's code reads have changed, or that code depends on its rank, its host, the time or "
            "unseeded random numbers."
        )
    yield "A host has made an error in the recorded run. If another replay gives this result again, the record is at fault."


def _of_proof(report: Report, lacks_own_loss: bool, is_covered: bool) -> Iterator[str]:
    if (first := report.first_difference) is not None:
        what = "its loss" if first.what == "loss" else "the digest of the state after it"
        yield f"DIFFERS from the recorded run, first in step {first.step}: {what} was {first.recorded}, and is {first.replayed} here."
        yield from (f"Possible cause: {cause}" for cause in report.causes)
        return
    if report.verdict == "matched":
        equal = [f"the loss of {counted(report.compared_losses, 'step')}"] * bool(
            report.compared_losses
        )
        equal += [f"the state after step {step}" for step in report.compared_states]
        yield f"MATCHES the recorded run bit for bit: {', '.join(equal)}."
        if not is_covered and not report.skipped:
            yield f"Of step {report.step} itself there is nothing to compare."
    else:
        yield "UNPROVEN: the job has recorded nothing that these steps can be compared with. An earlier --from may help."
    if lacks_own_loss:
        yield (
            "History has the loss that train_step returns, which one process learns of the last shard only. Replay a step that has a "
            "checkpoint to compare the state."
        )
    if report.changed_modules:
        yield f"The code is not the job's, in {first_of(report.changed_modules, MAX_NAMED_MODULES)}."


def _of_step(report: Report, order: Order, computed: Computed) -> Iterator[str]:
    step, finding = report.step, report.not_finite
    if report.skipped:
        yield f"The job has left out the batch of step {step}. Here it was computed, to show what it does."
    if report.loss is not None:
        yield f"Step {step} has the loss {report.loss}."
    if finding is not None:
        yield f"First not finite: {_place(finding)} has {finding.value}."
        if finding.sample is not None:
            yield f"First sample: {_sample(finding.sample, finding.shard)}."
        elif finding.what not in ("weight", "update"):
            yield f"It is in shard {finding.shard}, and no single sample stands out."
        if not finding.spoils_step:
            yield "The loss and the gradients of the weights are finite all the same."
        elif finding.what == "gradient" and order.spec.precision == "fp16":
            yield "With fp16 that may be an overflow of the loss scale, which is then lowered."
    elif report.error is None:
        yield "Nothing in it is NaN or infinite."
    yield from _of_earlier_steps(order, computed)
    if report.error is not None:
        yield f"The replay ended with {report.error}"


def _of_earlier_steps(order: Order, computed: Computed) -> Iterator[str]:
    """Yield hints that point to an earlier step in which the loss or the weights were already not finite."""
    bad_losses = [step for step, loss in computed.losses.items() if not math.isfinite(loss)]
    spoiled, first = computed.spoiled_after, min(bad_losses, default=order.step)
    if first < order.step and (spoiled is None or first <= spoiled):
        yield f"The loss of step {first} was not finite already: look there with --step {first}."
    if spoiled is None or spoiled == first:
        return
    if spoiled == 0:
        yield "The initial weights were not finite already."
    elif spoiled <= order.from_step:
        yield f"The weights in the checkpoint of step {spoiled} were not finite already: look there with --step {spoiled}."
    else:
        yield f"The gradient or the update of step {spoiled} was not finite, and spoiled the weights: look there with --step {spoiled}."


def _place(found: Finding) -> str:
    layer = f"layer '{found.layer}' ({found.layer_type})"
    if not found.layer:
        layer = f"{'the model' if found.layer == '' else 'a module'} ({found.layer_type})"
    match found.what:
        case "loss":
            return "the loss"
        case "update":
            return f"after the optimizer's update, '{found.weight}'"
        case "weight":
            return f"the parameter '{found.weight}' of {layer}"
        case "gradient":
            where = layer if found.layer_type else "the code around the model, such as its loss"
            return f"the gradient from {found.operation} in {where}"
        case _:
            return f"the {found.what} of {layer}"


def _sample(sample: Sample, shard: int | None) -> str:
    place = f"position {sample.position} of shard {shard}"
    if sample.index is None:
        return place
    return f"index {sample.index} of {sample.dataset or 'the dataset'}, at {place}"
