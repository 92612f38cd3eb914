"""Pure functions that add job changes to the job's timesheet and its project's totals.

Only log timestamps are used, so the sums are identical on all nodes and survive restarts.
"""

from __future__ import annotations

from bisect import bisect_left
from typing import Final

from msgspec.structs import replace

from distroml.consensus.accounting import daily_use
from distroml.consensus.accounting.usage import usage_of
from distroml.consensus.state import ClusterState
from distroml.model import ADMITTED, ASSIGNED, BLAMELESS, TERMINAL, Cause, Job, JobStatus
from distroml.model.jobs.accounting.timesheets import (
    QUEUE_BUCKETS_S,
    Loss,
    ProjectTotals,
    Setback,
    TimePart,
    Timesheet,
    Totals,
)
from distroml.model.levels import Feature

_PART_BY_STATUS: Final[dict[JobStatus, TimePart | None]] = {
    JobStatus.QUEUED: TimePart.QUEUED,
    JobStatus.PAUSED: TimePart.PAUSED,
    JobStatus.RECOVERING: TimePart.WAITING,
    JobStatus.RUNNING: TimePart.TRAINING,
    JobStatus.CHECKPOINTING: TimePart.TRAINING,
    **dict.fromkeys(TERMINAL),
}
_AFTER_FAILURE: Final = (TimePart.WAITING, TimePart.RECOVERING)
MAX_UNSETTLED_S: Final = 3600.0
"""The most time that a script's first step can turn from training into starting. Changing it needs a new level."""


def part_of(job: Job) -> TimePart | None:
    """Return the category that a job's time currently counts toward, or None if it has finished.

    A script that has shown steps before trains from its next step on. Any other may never show one, so it counts as
    training at once; see ``unsettled_s``.
    """
    if job.waits_for_store and job.status in ASSIGNED:
        return TimePart.WAITING
    if _awaits_step(job) and job.highest_step:
        return _start_part(job)
    if job.status in _PART_BY_STATUS:
        return _PART_BY_STATUS[job.status]
    if job.training_generation is not None and job.training_generation.running_at is not None:
        return TimePart.TRAINING
    return _start_part(job)


def unsettled_s(job: Job, until: float) -> float:
    """Return how much of the training time in ``elapsed`` would count as starting if a first step came at ``until``."""
    if not _awaits_step(job) or part_of(job) is not TimePart.TRAINING:
        return 0.0
    return min(max(0.0, until - timesheet_of(job).since), MAX_UNSETTLED_S)


def start_ended_at(before: Job, job: Job) -> float | None:
    """Return the time from which a script counts as training, if the change to ``job`` records its first step."""
    stepped_at = job.generation.stepped_at if job.generation else None
    if stepped_at is None or not _awaits_step(before) or part_of(job) is not TimePart.TRAINING:
        return None
    since, until = timesheet_of(before).since, min(stepped_at, job.changed_at)
    if part_of(before) is TimePart.TRAINING:
        return since + unsettled_s(before, until)
    return max(since, until)


def timesheet_of(job: Job) -> Timesheet:
    """Return a job's timesheet, or an empty one if no change has been recorded yet."""
    return job.timesheet or Timesheet(since=job.changed_at)


def elapsed(job: Job, until: float) -> Totals:
    """Return the totals that the job's current period adds if it ends at ``until``."""
    part = part_of(job)
    return Totals() if part is None else _spent_on(part, job, until)


def _spent_on(part: TimePart, job: Job, until: float) -> Totals:
    seconds = max(0.0, until - timesheet_of(job).since)  # two nodes' clocks may differ
    if part in _AFTER_FAILURE and job.incidents and not job.waits_for_store:
        return Totals({part: seconds}, {job.incidents[-1].cause.kind: Loss(seconds=seconds)})
    return Totals({part: seconds})


def counted(state: ClusterState, job: Job) -> tuple[ClusterState, Job]:
    """Update timesheet and project totals for the change from the job in ``state`` to ``job``.

    Returns the new state and the new job. The caller must store the job in the state.
    """
    before = state.jobs[job.job_id]
    if state.level < Feature.TIMESHEETS or before.terminal:
        return state, job
    sheet, added = timesheet_of(before), Totals()
    if (trains_since := start_ended_at(before, job)) is not None:
        added += _spent_on(_start_part(before), before, trains_since)
        sheet = replace(sheet, since=trains_since)
    elif part_of(job) is not part_of(before):
        added += elapsed(before, job.changed_at)
        sheet = replace(sheet, since=job.changed_at)
    if job.failures > before.failures:
        added += _failure(job, state.level, trained_s=added.seconds.get(TimePart.TRAINING, 0.0))
        sheet = replace(sheet, setback=_setback(job, sheet.setback))
        state = with_node_failure(state, job.incidents[-1].cause)
    elif sheet.setback is not None and _has_resumed(job):
        added += _resumption(job, sheet.setback, sheet.totals)
        sheet = replace(sheet, setback=None)
    sheet = replace(sheet, totals=sheet.totals + added)

    project = state.project_totals.get(job.project, ProjectTotals())
    project = replace(project, totals=project.totals + added)
    if before.status in ADMITTED and state.level >= Feature.DAILY_USAGE:
        days = daily_use.with_use(project.days, usage_of(before), before.changed_at, job.changed_at)
        project = replace(project, days=days)
    if before.started_at is None and job.started_at is not None:
        project = _with_queue_time(project, sheet.totals.seconds.get(TimePart.QUEUED, 0.0))
    state = replace(state, project_totals={**state.project_totals, job.project: project})
    return state, replace(job, timesheet=sheet)


def _awaits_step(job: Job) -> bool:
    ranks = job.training_generation
    return ranks is not None and ranks.awaits_step and job.status in ASSIGNED


def _start_part(job: Job) -> TimePart:
    return TimePart.RECOVERING if _follows_failure(job) else TimePart.STARTING


def _follows_failure(job: Job) -> bool:
    return bool(job.incidents) and job.incidents[-1].next_generation == job.generation_number


def _failure(job: Job, level: int, trained_s: float) -> Totals:
    """Return the loss for the latest failure: the training time from the last step, or else the first symptom, to now."""
    incident = job.incidents[-1]
    since, moment = incident.observed_at, incident.cause.moment
    if level >= Feature.CAUSE_CODES and moment is not None and moment.stalled_at is not None:
        since = min(since, moment.stalled_at)
    detection_s = min(trained_s, max(0.0, incident.decided_at - since))
    return Totals(losses={incident.cause.kind: Loss(failures=1, seconds=detection_s)})


def _setback(job: Job, earlier: Setback | None) -> Setback:
    """Return the step that a job had reached before it failed, along with the failure's type.

    If a recovery fails too, the lost steps are counted once and attributed to the first failure.
    """
    incident = job.incidents[-1]
    if earlier is not None and earlier.highest_step >= incident.highest_step:
        return earlier
    return Setback(incident.cause.kind, incident.highest_step)


def _has_resumed(job: Job) -> bool:
    """Return whether a job is training again after a failure.

    A script's resume step is known only once it reports its first step.
    """
    if job.spec.script is not None and _follows_failure(job):
        return job.incidents[-1].first_step_at is not None
    return part_of(job) is TimePart.TRAINING


def _resume_step(job: Job) -> int | None:
    if _follows_failure(job):
        return job.incidents[-1].resume_step
    # The job was paused or preempted before it had recovered.
    return job.generation.resume_step if job.generation and job.spec.script is None else None


def _resumption(job: Job, setback: Setback, so_far: Totals) -> Totals:
    """Return the time and steps lost by resuming from an earlier step.

    Repeated steps are valued at the mean step time in ``so_far``, the run's totals. A script's warm-up is added.
    """
    loss = Loss(seconds=_warm_up_s(job))
    resume_step = _resume_step(job)
    if resume_step is not None and resume_step < setback.highest_step:
        steps = float(setback.highest_step - resume_step)
        done = max(steps, setback.highest_step - job.steps_in(job.initial))
        loss += Loss(seconds=_useful_s(so_far) * steps / done, steps=steps)
    return Totals(losses={setback.cause: loss})


def _warm_up_s(job: Job) -> float:
    """Return the time from a script's restart to its first step.

    Below ``Feature.FIRST_STEPS``, the script already counts as training during this time.
    """
    last, ranks = job.incidents[-1], job.generation
    if ranks is not None and (ranks.awaits_step or ranks.stepped_at is not None):
        return 0.0
    if job.spec.script is None or last.first_step_at is None or last.recovered_at is None:
        return 0.0
    return max(0.0, min(job.changed_at, last.first_step_at) - last.recovered_at)


def _useful_s(totals: Totals) -> float:
    """Return the training time that was not lost to failures."""
    spent_s = 0.0
    # Not ``sum``: it rounds differently from Python 3.12 on, and all nodes must get bitwise identical results.
    for part in (TimePart.TRAINING, *_AFTER_FAILURE):
        spent_s += totals.seconds.get(part, 0.0)
    return max(0.0, spent_s - sum(totals.losses.values(), Loss()).seconds)


def with_node_failure(state: ClusterState, cause: Cause) -> ClusterState:
    """Count a failure against the node that caused it, and drop the counts of removed nodes."""
    node = cause.node
    if node is None or cause.kind in BLAMELESS:
        return state
    counts = {**state.node_failures, node: state.node_failures.get(node, 0) + 1}
    known = {name: count for name, count in counts.items() if name in state.nodes}
    return replace(state, node_failures=known)


def _with_queue_time(project: ProjectTotals, queued_s: float) -> ProjectTotals:
    counts = list(project.queue_counts)
    counts[bisect_left(QUEUE_BUCKETS_S, queued_s)] += 1
    return replace(project, queue_counts=tuple(counts), queue_sum_s=project.queue_sum_s + queued_s)
