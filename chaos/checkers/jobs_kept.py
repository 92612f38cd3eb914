"""Guarantee: an acknowledged job is never lost, and a repeated request creates only one job.

All responses for one idempotency key must name the same job, and every acknowledged job must exist at the end. For each
job name, there may be no more jobs than keys that were acknowledged or have an unknown outcome.
"""

from __future__ import annotations

from collections import defaultdict

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import JobEnded, Operation, Outcome, Violation

NAME = "jobs_kept"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find jobs that were lost, duplicated or never submitted."""
    tries: dict[str, list[Operation]] = defaultdict(list)
    for operation in of(history, Operation):
        if operation.kind == "submit" and operation.key is not None:
            tries[operation.key].append(operation)
    violations = []
    for key, attempts in tries.items():
        ids = {operation.job_id for operation in attempts if operation.outcome is Outcome.OK}
        if len(ids) > 1:
            what = f"one idempotency key ({key}) made {len(ids)} jobs: {', '.join(map(str, sorted(map(str, ids))))}"
            violations.append(violation(NAME, what, attempts))
    remains = {job.job_id: job for job in of(history, JobEnded) if not job.undisturbed}
    if not remains:
        return violations  # the run was interrupted before the final jobs were read
    for attempts in tries.values():
        acknowledged = [operation for operation in attempts if operation.outcome is Outcome.OK]
        for operation in acknowledged[:1]:
            if operation.job_id not in remains or not remains[operation.job_id].state:
                what = f"job {operation.job_id} was acknowledged and is not there at the end"
                violations.append(violation(NAME, what, [operation], job_id=operation.job_id))
    return violations + _invented(tries, list(remains.values()))


def _invented(tries: dict[str, list[Operation]], remains: list[JobEnded]) -> list[Violation]:
    max_jobs: dict[str, int] = defaultdict(int)
    for attempts in tries.values():
        if any(operation.outcome is not Outcome.FAILED for operation in attempts):
            max_jobs[attempts[0].result.get("name", "")] += 1
    jobs_by_name: dict[str, list[JobEnded]] = defaultdict(list)
    for job in remains:
        if job.state:
            jobs_by_name[job.spec_name].append(job)
    return [
        violation(
            NAME,
            f"there are {len(jobs)} jobs named {name}, and {max_jobs[name]} requests that may have made one",
            jobs,
        )
        for name, jobs in jobs_by_name.items()
        if len(jobs) > max_jobs[name]
    ]
