"""Compares the ranks of a script, and warns of values that are not finite, of slow ranks, and of ``findings``. Pure.

A warning is recorded as an anomaly that needs no remedy, and of a kind that marks no host.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from statistics import median_low
from typing import Final

from msgspec.structs import replace

from distroml.common.text.quantities import numbered
from distroml.common.text.shortening import shortened
from distroml.model import FailureKind, Job
from distroml.model.commands.health import RecordAnomaly
from distroml.model.jobs.evidence.clues import Clues
from distroml.model.jobs.evidence.warnings import (
    Course,
    NotFinite,
    NotFiniteClues,
    Numerics,
    Pace,
    SlowClues,
)
from distroml.model.jobs.health import Anomaly, Suspect
from distroml.model.levels import Feature
from distroml.model.reports import WorkerFact
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn, at_work
from distroml.runtime.coordinator.health.findings import findings
from distroml.runtime.coordinator.health.repeats import has_met_nan_again, is_left_to_repeat

SLOWER: Final = 1.8
"""The factor by which a slow rank's own time exceeds that of the others."""
LOST_SHARE, LOST_S = 0.2, 0.01
"""The least part of each step that a slow rank costs the others. A busy host's scheduler causes less."""
LOCKSTEP: Final = 1.5
"""The factor by which the steps of ranks that wait for each other may differ, since each measures other ones."""
MAX_SLOW_WARNINGS: Final = 16
MAX_RANKS_BYTES: Final = 100


def warnings_on(turn: Turn, job: Job) -> list[Decision]:
    """Return the decisions that record a script's new warnings. They must precede the one that ends its run."""
    is_watched = job.spec.script is not None and job.generation is not None
    if not is_watched or turn.level < Feature.CLUES or job.job_id in turn.facts.skipped:
        return []
    run = at_work(job, turn.facts)
    earlier = [incident.cause.clues for incident in job.health.incidents if incident.cause.clues]
    commands = [_of_numerics(run, earlier), _of_pace(run, earlier)]
    if turn.level >= Feature.FINDINGS:
        commands += (
            _command(run, kind, step, reason, (), Clues(finding=finding))
            for kind, step, reason, finding in findings(run, turn.facts, is_over=_is_over(run))
        )
    return [
        Decision(action=command, reason=command.anomaly.reason, together=True)
        for command in commands
        if command is not None and not job.health.has_recorded(command.anomaly)
    ]


def _of_numerics(run: RunView, earlier: list[Clues]) -> RecordAnomaly | None:
    reports = {
        rank: fact.script.numerics
        for rank, fact in run.ranks.items()
        if fact.script and fact.script.numerics
    }
    if not any(report.is_settled for report in reports.values()):
        return None
    clues = first_not_finite(reports, len(run.generation.members), is_over=_is_over(run))
    if clues is None:
        return None
    finding = clues.finding
    last_step = finding.weights_step or finding.step
    if has_met_nan_again(run) or is_left_to_repeat(run, last_step, is_over=_is_over(run)):
        return None
    courses = {known.not_finite.finding.course for known in earlier if known.not_finite}
    if courses - {Course.PASSING} or finding.course in courses:
        return None
    ranks = clues.ranks if clues.is_origin else ()
    what = "the loss was" if finding.step == finding.loss_step else "the weights were"
    reason = f"{what} not finite at step {finding.step}" + (
        f", first on {_named(ranks)}" if ranks else ""
    )
    return _command(run, FailureKind.SPIKE, finding.step, reason, ranks, Clues(not_finite=clues))


def _is_over(run: RunView) -> bool:
    """Return whether no further reports on the generation's steps can be expected."""
    finished = sum(bool(fact.outcome) for fact in run.ranks.values())
    return finished == len(run.generation.members) or any(map(_has_failed, run.ranks.values()))


def _has_failed(fact: WorkerFact) -> bool:
    return bool(fact.program_end or fact.failure or fact.exit_code)


def first_not_finite(
    reports: Mapping[int, Numerics], size: int, *, is_over: bool
) -> NotFiniteClues | None:
    """Combine the reports of ``size`` ranks, or return None if there is nothing to warn of yet.

    Args:
        is_over: whether no further reports can be expected.
    """
    findings = {rank: report.finding for rank, report in reports.items() if report.finding}
    settled = [rank for rank in findings if reports[rank].is_settled]
    if not settled:
        return None
    if grave := [rank for rank in settled if findings[rank].course is not Course.PASSING]:
        # A loss that has passed is not what ruined the run later.
        settled = grave
        findings = {rank: f for rank, f in findings.items() if f.course is not Course.PASSING}
    loss_step = min((f.loss_step for f in findings.values() if f.loss_step), default=None)
    ranks = sorted(rank for rank, f in findings.items() if loss_step and f.loss_step == loss_step)
    finite = [
        rank
        for rank, report in reports.items()
        if loss_step and rank not in ranks and _was_finite(report, loss_step)
    ]
    silent = size - len(ranks) - len(finite) if loss_step else 0
    if silent and not (is_over or any(reports[rank].is_overdue for rank in settled)):
        return None
    lost = {rank: f for rank, f in findings.items() if f.weights_step}
    gravest = min(lost.values(), key=lambda f: f.weights_step or 0, default=findings[settled[0]])
    finding = replace(gravest, loss_step=loss_step, loss=findings[ranks[0]].loss if ranks else "")
    # Weights that were lost earlier on another rank show that it did not begin with this loss.
    had_begun = any(
        (lost[rank].weights_step or 0) < (loss_step or 0) for rank in lost.keys() - ranks
    )
    is_from_metrics = any(reports[rank].is_from_metrics for rank in settled)
    is_first = size == 1 or bool(finite and not silent and not had_begun)
    return NotFiniteClues(
        finding=_shifted(finding, max(report.offset for report in reports.values())),
        ranks=tuple(ranks),
        finite_ranks=len(finite),
        silent_ranks=silent,
        is_origin=bool(ranks) and is_first and not is_from_metrics,
        is_from_metrics=is_from_metrics,
    )


def _was_finite(report: Numerics, step: int) -> bool:
    first_bad = report.finding.loss_step if report.finding else None
    return report.clear_step >= step or (first_bad or 0) > step


def _shifted(finding: NotFinite, offset: int) -> NotFinite:
    return replace(
        finding,
        loss_step=finding.loss_step and finding.loss_step + offset,
        finite_step=finding.finite_step and finding.finite_step + offset,
        weights_step=finding.weights_step and finding.weights_step + offset,
    )


def _of_pace(run: RunView, earlier: list[Clues]) -> RecordAnomaly | None:
    paces = {
        rank: fact.script.pace
        for rank, fact in run.ranks.items()
        if fact.script and fact.script.pace
    }
    warned = [known.slow.ranks for known in earlier if known.slow]
    if len(paces) < len(run.generation.members) or len(warned) >= MAX_SLOW_WARNINGS:
        return None
    clues = slow_ranks(paces, {rank for ranks in warned for rank in ranks})
    if clues is None:
        return None
    reason = f"the other ranks wait for {_named(clues.ranks)} in each step"
    kind, step = FailureKind.SLOW_RANK, run.highest_step
    return _command(run, kind, step, reason, clues.ranks, Clues(slow=clues))


def slow_ranks(paces: Mapping[int, Pace], known: Collection[int] = ()) -> SlowClues | None:
    """Return the ranks, apart from ``known`` ones, for which most others have waited in nearly all recent steps."""
    if len({(pace.has_loss, pace.is_on_gpu) for pace in paces.values()}) != 1:
        return None  # the stages of a pipeline, or other roles, are not meant to do the same work
    usual_s = median_low(pace.own_s for pace in paces.values())
    usual = next(pace for pace in paces.values() if pace.own_s == usual_s)
    lost_s = max(LOST_S, LOST_SHARE * usual.step_s)
    slow = {
        rank: pace
        for rank, pace in paces.items()
        if pace.least_own_s >= max(SLOWER * usual_s, usual_s + lost_s)
        and pace.step_s <= LOCKSTEP * usual.step_s <= LOCKSTEP**2 * pace.step_s
    }
    new = sorted(slow.keys() - known)
    waits_s = [pace.least_waiting_s for rank, pace in paces.items() if rank not in slow]
    if not new or median_low(waits_s) < lost_s:
        return None
    slowest = max((slow[rank] for rank in new), key=lambda pace: pace.own_s)
    return SlowClues(ranks=tuple(new), pace=slowest, usual=usual)


def _named(ranks: Collection[int]) -> str:
    return shortened(numbered("rank", ranks), MAX_RANKS_BYTES)


def _command(
    run: RunView, kind: FailureKind, step: int, reason: str, ranks: tuple[int, ...], clues: Clues
) -> RecordAnomaly:
    anomaly = Anomaly(
        kind=kind,
        generation=run.generation.number,
        step=step,
        reason=reason,
        suspects=tuple(
            Suspect(rank=member.rank, node=member.node)
            for member in run.generation.members
            if member.rank in ranks[:1]
        ),
    )
    return RecordAnomaly(
        job_id=run.job.job_id, anomaly=anomaly, highest_step=run.highest_step, clues=clues
    )
