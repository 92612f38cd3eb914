"""The handler that validates a request to run a command next to a rank."""

from __future__ import annotations

from typing import Final

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused, find_job
from distroml.consensus.state import ClusterState
from distroml.model import ASSIGNED, Job, JobStatus
from distroml.model.commands.inspection import ExecInJob


def without_ranks(job: Job) -> str:
    """Return a message explaining why a job has no processes to inspect, or "" if it has some."""
    if job.status in ASSIGNED and job.training_generation is not None:
        return ""
    name = job.job_id
    if job.terminal:
        results = "files" if job.spec.script is not None else "checkpoint export"
        return (
            f"Job '{name}' has ended ({job.outcome}), so it has no processes. 'distroml {results} {name}' fetches what it saved, "
            f"'distroml logs {name}' shows its output, and 'distroml incidents {name}' the stacks of its hangs."
        )
    advice = f"'distroml resume {name}' lets it go on"
    if job.status is not JobStatus.PAUSED:
        advice = "try again once it runs"
    return f"Job '{name}' is {job.status}, so it has no ranks now; {advice}."


def _exec_in_job(state: ClusterState, context: Context, command: ExecInJob) -> Change:
    job = find_job(state, command.job_id)
    if why := without_ranks(job):
        raise Refused("conflict", why)
    assert job.training_generation is not None
    if not 0 <= command.rank < (count := len(job.training_generation.members)):
        ranks = "only rank 0" if count == 1 else f"the ranks 0 to {count - 1}"
        raise Refused("conflict", f"Job '{job.job_id}' has {ranks}, not {command.rank}.")
    return Change(state, job_id=job.job_id)


HANDLERS: Final[Handlers] = {ExecInJob: _exec_in_job}
