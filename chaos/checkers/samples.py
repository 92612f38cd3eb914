"""Guarantee: each sample is used exactly once per epoch, despite failures.

The runtime maintains a rolling digest of the sample ids that each step consumed. The digest is part of the state, so
every checkpoint and the result include it. The checks are:

- Every known digest equals that of the undisturbed run at the same step, so both used the same samples in the same
  order.
- Every loss that a rank reported, including for repeated steps, equals that of the undisturbed run, unless a silent
  fault had damaged the state.
- A completed job that is not a script has a loss for every step.
"""

from __future__ import annotations

from chaos.checkers.damage import Damage
from chaos.checkers.facts import History, Limits, of, violation
from chaos.checkers.items import metric
from chaos.records import JobEnded, Streamed, Violation
from chaos.specs import SCRIPTS

NAME = "samples"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find steps that were skipped or used different samples than the undisturbed run."""
    ends = of(history, JobEnded)
    references = {job.spec_name: job for job in ends if job.undisturbed}
    disturbed = {job.job_id: job for job in ends if not job.undisturbed}
    violations, damage = [], Damage(history)
    for job in disturbed.values():
        reference = references.get(job.spec_name)
        if reference is not None:
            violations += _digests(reference, job)
        violations += _whole(job)
    for stream in of(history, Streamed):
        ended = disturbed.get(stream.job_id)
        reference = references.get(ended.spec_name) if ended is not None else None
        if reference is not None and stream.stream == "metrics":
            violations += _told(reference, stream, damage)
    return violations


def _digests(reference: JobEnded, job: JobEnded) -> list[Violation]:
    wrong = [
        step
        for step, digest in sorted(job.samples.items())
        if reference.samples.get(step, digest) != digest
    ]
    if not wrong:
        return []
    what = (
        f"job {job.job_id} ({job.spec_name}) consumed other samples than its undisturbed run: the digests differ "
        f"at {len(wrong)} steps, first at step {wrong[0]}"
    )
    return [violation(NAME, what, [job, reference], job_id=job.job_id)]


def _whole(job: JobEnded) -> list[Violation]:
    """Check that a completed job has a loss for every step."""
    if job.state != "COMPLETED" or job.total_steps is None or job.spec_name in SCRIPTS:
        return []
    missing = set(range(1, job.total_steps + 1)) - job.losses.keys()
    if not missing:
        return []
    what = (
        f"job {job.job_id} completed {job.total_steps} steps, and {len(missing)} of them have no loss, first "
        f"step {min(missing)}"
    )
    return [violation(NAME, what, [job], job_id=job.job_id)]


def _told(reference: JobEnded, stream: Streamed, damage: Damage) -> list[Violation]:
    """Check the losses in a metric stream against the undisturbed run."""
    violations = []
    for item in stream.items:
        generation, rank, step, _, loss = metric(item)
        expected = reference.losses.get(step)
        if loss and expected is not None and loss != expected:
            if damage.affects(stream.job_id, generation, step):
                continue
            what = (
                f"rank {rank} of generation {generation} of job {stream.job_id} told another loss of step {step} "
                "than the undisturbed run"
            )
            violations.append(violation(NAME, what, job_id=stream.job_id, at_s=stream.at_s))
            break  # later differences follow from this one
    return violations
