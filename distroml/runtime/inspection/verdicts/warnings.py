"""Verdicts on the warnings about scripts, and on the anomalies that the health checks of adapters find."""

from __future__ import annotations

import re
from typing import Final

from distroml.common.text.quantities import counted
from distroml.model import FailureKind, Incident
from distroml.model.jobs.evidence.warnings import Course, NotFinite, NotFiniteClues, SlowClues
from distroml.model.jobs.incidents import SLOWNESS
from distroml.model.nodes.names import in_users_words
from distroml.runtime.inspection.verdicts import findings
from distroml.runtime.inspection.verdicts.verdict import Setting, Verdict, VerdictKind

_SUSPECT: Final = re.compile(r"rank (\d+) on node")
_NOT_FINITE: Final = re.compile(r"the loss is -?(nan|inf)\b|gradients are not finite")
_VALUES: Final = {"nan": "NaN", "inf": "infinite", "-inf": "minus infinity"}
_RESUME: Final = "Go back to a save from before step {step}"
_OF_ONE_RANK: Final = (
    "Look at the batch of step {step} there; if it is the same host each time, test its hardware."
)
_OF_ALL_RANKS: Final = "Check the learning rate and the precision; torch.autograd.detect_anomaly() finds the operation."


def explain(incident: Incident, setting: Setting) -> Verdict | None:
    """Return the verdict on a warning or an anomaly, or None for any other incident."""
    clues = incident.cause.clues
    if clues is not None and clues.not_finite is not None:
        return _not_finite(clues.not_finite, setting)
    if clues is not None and clues.slow is not None:
        return _slow(clues.slow, setting)
    if clues is not None and clues.finding is not None:
        return findings.explain(clues.finding, setting)
    return _anomaly(incident, setting) if incident.anomaly else None


def _not_finite(clues: NotFiniteClues, setting: Setting) -> Verdict:
    finding, ranks = clues.finding, clues.ranks if clues.is_origin else ()
    step, value = finding.step, _VALUES.get(finding.loss, "not finite")
    where = f" on {setting.who(ranks)}" if ranks else ""
    if not ranks and clues.ranks and not (clues.finite_ranks or clues.silent_ranks):
        where = "" if clues.is_from_metrics else " on all ranks at once"
    remedy = _OF_ONE_RANK.format(step=finding.loss_step) if ranks and clues.finite_ranks else _OF_ALL_RANKS  # fmt: skip
    advice = f"{_RESUME.format(step=step)}. {remedy}"
    if finding.course is Course.PASSING:
        stayed = ", but the weights stayed finite" if finding.finite_step >= step else ""
        summary = f"the loss was {value} at step {step}{where}{stayed}"
        advice = remedy
    elif finding.course is Course.LASTING:
        first = f", first{where}" if ranks and clues.finite_ranks else where
        summary = f"the loss has been NaN since step {step}{first}"
    elif step == finding.loss_step:
        summary = (
            f"the loss became {value} at step {step}{where}, and the weights are no longer finite"
        )
    else:
        first = f", and the loss first{where}" if ranks and clues.finite_ranks else ""
        summary = f"the weights stopped being finite {_when(finding)}{first}"
        if not first:
            advice = f"{_RESUME.format(step=finding.finite_step + 1)}. {_OF_ALL_RANKS}"
    evidence = filter(None, (_of_losses(clues, setting), *_of_weights(finding)))
    return setting.verdict(VerdictKind.NOT_FINITE, ranks, summary, list(evidence), advice)


def _when(finding: NotFinite) -> str:
    first, last = finding.finite_step + 1, finding.weights_step
    if first >= (last or 0):
        return f"at step {last}"
    return f"between steps {first} and {last}" if finding.finite_step else f"by step {last}"


def _of_losses(clues: NotFiniteClues, setting: Setting) -> str:
    step = clues.finding.loss_step
    if clues.is_from_metrics:
        return "This is the loss that the script printed or logged, so it is not known on which rank it began."
    if step is None:
        return "No loss had been NaN or infinite until then, so the gradients or the optimizer are the likely source."
    if not (clues.finite_ranks or clues.silent_ranks):
        is_late = step > clues.finding.step
        return f"The loss followed at step {step}." if is_late else ""
    finite = f", and finite on {counted(clues.finite_ranks, 'other rank')}"
    silent = f" Nothing is known of it on {counted(clues.silent_ranks, 'other rank')}, so it may have begun elsewhere."
    seen = f"In step {step}, the loss was not finite on {setting.who(clues.ranks)}"
    return f"{seen}{finite * bool(clues.finite_ranks)}.{silent * bool(clues.silent_ranks)}"


def _of_weights(finding: NotFinite) -> list[str]:
    finite = f"The weights were still finite after step {finding.finite_step}."
    lines = [finite] if finding.finite_step else []
    if finding.weights_step is not None:
        lines.append(
            f"After step {finding.weights_step}, NaN or infinity was in {finding.parameters}."
        )
    return lines


def _slow(clues: SlowClues, setting: Setting) -> Verdict:
    pace, usual, is_one = clues.pace, clues.usual, len(clues.ranks) == 1
    lost_s = pace.own_s - usual.own_s
    share = f"{'up to ' * pace.is_on_gpu}{min(0.99, lost_s / pace.step_s):.0%}"
    if pace.loading_s - usual.loading_s >= lost_s / 2:
        cause = "slow data loading"
        advice = "Check that host's storage, the cost of that rank's samples, and its number of loader processes."
    elif pace.computing_s - usual.computing_s >= lost_s / 2:
        cause = "slower or more computation"
        advice = "Check whether that rank gets larger batches or extra work, and whether its host is throttled."
    else:
        cause = "time spent neither computing nor in a DataLoader"
        advice = "Look for sleeps, file or network access on that rank alone, and for other processes on its host."
    summary = f"{setting.who(clues.ranks)} keep{'s' * is_one} the others waiting for {share} of each step: {cause}"
    it = "It" if is_one else "The slowest"
    if pace.is_on_gpu:
        evidence = [
            f"{it} waits {_time(pace.own_s)} for its data in each step of {_time(pace.step_s)}, and its GPU runs out "
            f"of work. For the other ranks, that is {_time(usual.own_s)}."
        ]
    else:
        evidence = [
            f"{it} needs {_time(pace.own_s)} for its own part of each step of {_time(pace.step_s)}, and the other "
            f"ranks {_time(usual.own_s)} (medians).",
            f"Of that, data loading takes {_time(pace.loading_s)} against {_time(usual.loading_s)}, and computation "
            f"{_time(pace.computing_s)} against {_time(usual.computing_s)}.",
        ]
    return setting.verdict(VerdictKind.SLOW_RANK, clues.ranks, summary, evidence, advice)


def _time(seconds: float) -> str:
    return f"{seconds:.1f} s" if seconds >= 1 else f"{seconds * 1000:.0f} ms"


def _anomaly(incident: Incident, setting: Setting) -> Verdict:
    """Return the verdict on an adapter's anomaly, whose reason begins with the finding and goes on with the response."""
    cause = incident.cause
    found = cause.error or incident.reason
    remarks = incident.reason.partition(found)[2].lstrip("; ")
    summary, *more = in_users_words(found, setting.launcher_host).rstrip(".").split(". ")
    ranks = [] if cause.rank is None else [cause.rank]
    kind = VerdictKind.OTHER
    if cause.kind in SLOWNESS:
        kind = VerdictKind.SLOW_RANK
        if not ranks and (named := _SUSPECT.match(found)):  # only a slow host has suspects
            ranks = [int(named[1])]
    elif cause.kind is FailureKind.NOT_FINITE or _NOT_FINITE.search(found):
        kind = VerdictKind.NOT_FINITE
    evidence = [f"{text[0].upper()}{text[1:]}." for text in (*more, remarks) if text]
    return setting.verdict(kind, ranks, summary, evidence)
