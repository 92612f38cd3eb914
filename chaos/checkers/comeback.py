"""Guarantee: once the faults stop, there is a leader within 2 s, and every job resumes within 10 s and completes.

Times are measured after the last fault is healed, and the limits scale with the machine factor. Jobs have enough
restarts, so no fault may make one fail. A job may be CANCELLED only if a client requested it.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import JobEnded, Operation, Outcome, Settled, Violation
from chaos.specs import WITH_TORCH
from distroml.model import TERMINAL

NAME = "comeback"
ENDS = frozenset({"cancel", "stop"})


def check(history: History, limits: Limits) -> list[Violation]:
    """Find slow recoveries and jobs that did not complete."""
    return [*_times(history, limits), *_ends(history)]


def _times(history: History, limits: Limits) -> list[Violation]:
    violations = []
    leader_s = limits.leader_s * limits.machine_factor
    importing = {job.job_id for job in of(history, JobEnded) if job.spec_name in WITH_TORCH}
    for settled in of(history, Settled):
        if settled.leader_s is None or settled.leader_s > leader_s:
            what = f"a leader was to be there within {leader_s:g} s and {_took(settled.leader_s)}"
            violations.append(violation(NAME, what, [settled]))
        for job_id, took_s in settled.progress_s.items():
            import_s = limits.import_s if job_id in importing else 0.0
            progress_s = (limits.progress_s + import_s) * limits.machine_factor
            if took_s is None or took_s > progress_s:
                what = f"job {job_id} was to complete a step within {progress_s:g} s and {_took(took_s)}"
                violations.append(violation(NAME, what, [settled], job_id=job_id))
    return violations


def _took(took_s: float | None) -> str:
    return "did not as long as it was watched" if took_s is None else f"took {took_s:.1f} s"


def _ends(history: History) -> list[Violation]:
    cancelled = {
        operation.job_id
        for operation in of(history, Operation)
        if operation.kind in ENDS and operation.outcome is not Outcome.FAILED
    }
    violations = []
    for job in of(history, JobEnded):
        if not job.state or job.state == "COMPLETED" or job.undisturbed:
            continue
        if job.state == "CANCELLED" and job.job_id in cancelled:
            continue
        outcome = "has not ended" if job.state not in TERMINAL else f"ended as {job.state}"
        what = f"job {job.job_id} ({job.spec_name}) {outcome}: {job.reason}"
        violations.append(violation(NAME, what, [job], job_id=job.job_id))
    for job in of(history, JobEnded):
        if job.error:
            what = f"what remains of job {job.job_id} could not be read: {job.error}"
            violations.append(violation(NAME, what, [job], job_id=job.job_id))
    return violations
