"""A check on the harness itself: a run that did too little proves nothing and must not pass.

A run needs enough injected faults and successful operations for its duration. At least one job besides the undisturbed
ones must complete, scripts must have recorded their starts, and the run must have finished normally.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, of, starts_by_job, violation
from chaos.records import Began, Ended, FaultBegan, JobEnded, Operation, Outcome, Violation
from chaos.specs import SCRIPTS

NAME = "counts"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find the counts that are too low for the run to be conclusive."""
    began = of(history, Began)
    if not began:
        return [violation(NAME, "the history has no beginning", at_s=0.0)]
    duration_s = began[0].duration_s
    undisturbed = {job.job_id for job in of(history, JobEnded) if job.undisturbed}
    requirements = [
        ("end", len(of(history, Ended)), 1.0),
        (
            "operations that ended well",
            sum(operation.outcome is Outcome.OK for operation in of(history, Operation)),
            limits.operations_per_s * duration_s / limits.machine_factor,
        ),
        (
            "jobs that completed beside the undisturbed ones",
            sum(
                job.job_id not in undisturbed and job.state == "COMPLETED"
                for job in of(history, JobEnded)
            ),
            1.0,
        ),
    ]
    scripts = {
        job.job_id
        for job in of(history, JobEnded)
        if job.spec_name in SCRIPTS and job.state == "COMPLETED" and not job.undisturbed
    }
    witnessed = scripts & starts_by_job(history).keys()
    requirements.append(("script jobs that wrote down a start", len(witnessed), len(scripts)))
    if began[0].faults:
        least = max(1.0, limits.faults_per_minute * duration_s / 60 / limits.machine_factor)
        requirements.append(("faults", len(of(history, FaultBegan)), least))
    return [
        violation(
            NAME,
            f"the run says nothing: it has {count} {what}, and needs {least:.0f}",
            began,
            at_s=duration_s,
        )
        for what, count, least in requirements
        if count < int(least)
    ]
