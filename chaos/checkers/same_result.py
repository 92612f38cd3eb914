"""Guarantee: failures do not change the result.

Jobs with the same name have the same spec and seed. Each is compared with the undisturbed job of that name, which ran
before the faults. The final weights, the optimizer state and every step's loss must be bitwise identical. ``samples``
compares the digests of the sample ids.

For a script, the result file and every reported loss must be identical. Some losses may be lost with a node, because a
script's saves do not wait for its metrics. Jobs with undetectable damage (``Damage.unknowable``) are exempt.
"""

from __future__ import annotations

from chaos.checkers.damage import Damage
from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import JobEnded, Violation
from chaos.specs import SCRIPTS

NAME = "same_result"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find completed jobs whose result differs from the undisturbed run."""
    ends = of(history, JobEnded)
    references = {job.spec_name: job for job in ends if job.undisturbed}
    violations, excused = [], Damage(history).unknowable
    for job in ends:
        reference = references.get(job.spec_name)
        if job.undisturbed or job.state != "COMPLETED" or job.job_id in excused:
            continue
        if reference is None:
            what = f"job {job.job_id} ({job.spec_name}) has no undisturbed run to be compared with"
            violations.append(violation(NAME, what, [job], job_id=job.job_id))
            continue
        for difference in differences(reference, job):
            what = f"job {job.job_id} ({job.spec_name}) is not as its undisturbed run: {difference}"
            violations.append(violation(NAME, what, [job, reference], job_id=job.job_id))
    return violations


def differences(reference: JobEnded, job: JobEnded) -> list[str]:
    """Describe each difference between a job's result and the reference."""
    messages = []
    if job.model_sha256 != reference.model_sha256:
        messages.append(
            f"weights and optimizer state are {_short(job.model_sha256)}, not {_short(reference.model_sha256)}"
        )
    missing = sorted(reference.losses.keys() - job.losses.keys())
    if missing and job.spec_name not in SCRIPTS:
        messages.append(f"{len(missing)} steps have no loss, first step {missing[0]}")
    if more := sorted(job.losses.keys() - reference.losses.keys()):
        messages.append(f"{len(more)} steps have a loss and should not be, first step {more[0]}")
    both = sorted(job.losses.keys() & reference.losses.keys())
    if wrong := [step for step in both if job.losses[step] != reference.losses[step]]:
        messages.append(f"{len(wrong)} losses differ, first that of step {wrong[0]}")
    return messages


def _short(digest: str | None) -> str:
    return (digest or "unknown")[:12]
