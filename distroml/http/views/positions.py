"""A job's step, epoch and remaining time, computed from its ranks' reports or else from its checkpoints."""

from __future__ import annotations

from collections.abc import Mapping

from distroml.model import ASSIGNED, WITHOUT_SLOTS, Job, Member, levels
from distroml.model.reports import WorkerFact
from distroml.runtime.history.newest import Newest

WorkerKey = tuple[str, int, int, str]
"""The key of a worker's report: job id, generation, rank and node."""
Facts = Mapping[WorkerKey, WorkerFact]


def facts_of_job(job: Job, facts: Facts) -> list[WorkerFact]:
    generation = job.training_generation
    members = generation.members if generation else ()
    return [fact for m in members if (fact := fact_of(job, m, facts)) is not None]


def fact_of(job: Job, member: Member, facts: Facts) -> WorkerFact | None:
    """Return a rank's report from the newest generation that it has joined, if there is one."""
    for generation in (job.generation, job.outgoing):
        if generation is not None:
            fact = facts.get((job.job_id, generation.number, member.rank, member.node))
            if fact is not None:
                return fact
    return None


def present(job: Job, job_facts: list[WorkerFact]) -> tuple[int, int]:
    """Return the completed steps and the epoch of an active job."""
    if job.ending and job.ending.result:
        return job.ending.result.step, job.ending.result.epoch
    if job.spec.script and job.release and job.status in WITHOUT_SLOTS:
        return job.release.step, 0
    valid = (fact for fact in job_facts if not job.is_rolled_back(fact.generation))
    return max([_saved_position(job), *((fact.step, fact.epoch) for fact in valid)])


def at_end(job: Job, newest: Newest, level: int) -> tuple[int, int]:
    """Return the completed steps and the epoch of a finished job. Without a result, use the furthest it reached."""
    if job.result is not None:
        return job.result.step, job.result.epoch
    if level == levels.FIRST:  # match first-version nodes, which report the saved step
        return _saved_position(job)
    step, epoch = max(_saved_position(job), (newest.step, newest.epoch))
    failed_at = [incident.highest_step for incident in job.incidents]
    return max(step, job.highest_step, *failed_at), epoch


def _saved_position(job: Job) -> tuple[int, int]:
    """Return the step and epoch of the checkpoint that new ranks would start from, or (0, 0)."""
    checkpoint = job.origin()
    steps = job.steps_in(checkpoint)
    return (steps, checkpoint.epoch) if checkpoint is not None and steps else (0, 0)


def eta_s(
    job: Job, job_facts: list[WorkerFact], step: int, total: int | None, now: float
) -> float | None:
    """Estimate the seconds until a running job finishes, or return None if there is no basis for an estimate."""
    generation = job.generation
    if job.status not in ASSIGNED or generation is None or generation.running_at is None:
        return None
    done = step - generation.resume_step
    if total is None or done <= 0 or job.should_stop:
        return None
    steps_s = [fact.timing.step_s for fact in job_facts if fact.timing is not None]
    # Prefer the workers' measurements, since the times in the log may come from another node's clock.
    pace_s = max(steps_s) if steps_s else max(0.0, now - generation.running_at) / done
    return round(max(0, total - step) * pace_s, 1)
