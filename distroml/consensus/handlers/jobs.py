"""Handlers that submit, cancel, stop and remove jobs."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from distroml.consensus.accounting.shares import fair_share, over_fair_share
from distroml.consensus.handlers.admission import check_submission, without_unnamed_gpus
from distroml.consensus.handlers.chains import linked
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    find_job,
    move_to_leftovers,
    needed_jobs,
    unstarted_event,
    with_reason,
    with_status,
)
from distroml.consensus.handlers.leftovers import with_evicted_removed
from distroml.consensus.handlers.loose_files import without_run_directories_of
from distroml.consensus.handlers.pins import inheriting, pinned
from distroml.consensus.state import MAX_JOBS, ClusterState
from distroml.model import TERMINAL, Checkpoint, CheckpointStatus, Event, Job, JobStatus
from distroml.model import commands as c
from distroml.model.accounts import ANYBODY, Actor
from distroml.model.levels import Feature
from distroml.model.projects import MAX_PROJECTS
from distroml.spec import JobSpec
from distroml.spec.tracking import Progress, targets_of

S = JobStatus


def submit_job(state: ClusterState, context: Context, command: c.SubmitJob) -> Change:
    """Validate a submission and add the job to the queue."""
    if command.job_id in state.jobs:
        raise Refused("conflict", f"job '{command.job_id}' exists already")
    check_submission(state, command.spec, command.code_bytes)
    job = Job(
        job_id=command.job_id,
        run_id=command.run_id,
        spec=command.spec,
        status=S.QUEUED,
        reason="waiting to be scheduled",
        created_at=context.at,
        changed_at=context.at,
        submit_index=context.index,
        change_index=context.index,
        initial=_initial(state, command.spec),
        datasets=pinned(state, command),
        trackers=dict.fromkeys(targets_of(command.spec.tracking), Progress()),
    )
    if state.level >= Feature.PROJECTS:
        job = replace(
            job,
            submitted_by=_name_of(command.by),
            code_bytes=command.code_bytes,
            traceparent=command.traceparent,
        )
    if state.level >= Feature.JOB_CHAINS:
        job = linked(state, job)
    if state.level >= Feature.DATASET_LINEAGE and (job.spec.init_from or job.spec.continues):
        job = inheriting(state, job)
    return with_new_job(state, context, without_unnamed_gpus(state, job))


def _name_of(actor: Actor | None) -> str:
    """Return the name of a job's submitter, or "" for an anonymous request."""
    if actor is None or (actor.name == ANYBODY.name and not actor.token_id):
        return ""
    return actor.name


def with_new_job(state: ClusterState, context: Context, job: Job) -> Change:
    """Add a job to the state, evicting finished jobs if needed. Raises Refused if there is no room."""
    removed = _to_make_room(state, job)
    gone: tuple[Event, ...] = ()
    if removed:
        state, gone = move_to_leftovers(state, context, removed, evicted=True, arriving=job)
    jobs = state.jobs if context.in_place or removed else state.jobs.copy()
    jobs[job.job_id] = job
    return Change(replace(state, jobs=jobs), (*gone, unstarted_event(context, job)), job.job_id)


def _initial(state: ClusterState, spec: JobSpec) -> Checkpoint | None:
    """Resolve ``init_from`` to a committed checkpoint, or return None if it names no job.

    Raises Refused if the checkpoint does not exist or leaves no steps to train.
    """
    init_from = spec.init_from
    if init_from is None or init_from.job is None:  # a file is read by the workers
        return None
    other = state.known_job(init_from.job)
    if other is None or other.project != spec.project:
        raise Refused("invalid-spec", f"init_from.job: there is no job '{init_from.job}'.")
    if init_from.step is None:
        checkpoint = other.newest_checkpoint()
    else:
        checkpoint = next(
            (candidate for candidate in other.checkpoints if candidate.step == init_from.step), None
        )
    if checkpoint is None or checkpoint.status is not CheckpointStatus.COMMITTED:
        committed = CheckpointStatus.COMMITTED
        has = ", ".join(str(o.step) for o in other.checkpoints[-8:] if o.status is committed)
        what = (
            "no checkpoint" if init_from.step is None else f"no checkpoint of step {init_from.step}"
        )
        raise Refused(
            "invalid-spec",
            f"init_from.step: job '{init_from.job}' has {what} to begin with; its newest are: {has or 'none'}.",
        )
    if spec.steps is not None and not init_from.weights_only and spec.steps <= checkpoint.step:
        raise Refused(
            "invalid-spec",
            f"steps ({spec.steps}) must be more than the {checkpoint.step} that are done in the checkpoint of "
            "init_from; or take its model alone with init_from.weights_only.",
        )
    return checkpoint


def _to_make_room(state: ClusterState, new: Job) -> list[str]:
    """Return the ids of the jobs to evict for a new job, earliest finished first.

    From level 3 on, jobs are evicted in batches, so that not every submission has to search for them. Raises Refused if
    no room can be made.
    """
    if len(state.jobs) < MAX_JOBS:
        return []
    count = max(1, MAX_JOBS // 100) if state.level >= Feature.BATCHED_EVICTION else 1
    if state.level >= Feature.SHARED_LIMITS:
        return _of_the_largest_projects(state, new, count)
    oldest = [job.job_id for job in islice(_dispensable(state, new, state.jobs.values()), count)]
    if not oldest:
        raise Refused(
            "too-many-requests", f"{MAX_JOBS} jobs are waiting or running; submit again later."
        )
    return oldest


def _dispensable(state: ClusterState, new: Job, jobs: Iterable[Job]) -> Iterator[Job]:
    """Return the evictable jobs among ``jobs``, earliest finished first."""
    ended = [job for job in jobs if job.status in TERMINAL]
    needed = {*needed_jobs(state), new.needs} if ended else ()
    ended.sort(key=attrgetter("change_index"))
    return (job for job in ended if job.job_id not in needed)


def _of_the_largest_projects(state: ClusterState, new: Job, count: int) -> list[str]:
    """Select up to ``count`` finished jobs from projects over their fair share of ``MAX_JOBS``.

    Active jobs cannot be evicted. To stop them from locking others out, a project within its share may submit beyond
    the limit. At twice the limit, the share drops to ``MAX_JOBS // MAX_PROJECTS``, which bounds the table.
    """
    project = new.project
    if state.projects:
        counts = Counter([project, *map(attrgetter("spec.project"), state.jobs.values())])
    else:  # there is only the default one, since a project with jobs cannot be removed
        counts = Counter({project: len(state.jobs) + 1})
    part = fair_share(counts.values(), MAX_JOBS)
    largest = {name for name, number in counts.items() if number > part}
    candidates: Iterable[Job] = state.jobs.values()
    if len(largest) < len(counts):
        candidates = [job for job in candidates if job.spec.project in largest]
    entries = ((job.job_id, job.project, 1) for job in _dispensable(state, new, candidates))
    oldest = list(islice(over_fair_share(counts, MAX_JOBS, entries), count))
    if len(state.jobs) >= 2 * MAX_JOBS:
        part = MAX_JOBS // MAX_PROJECTS
    if not oldest and counts[project] > part:
        raise Refused(
            "too-many-requests",
            f"The cluster keeps {MAX_JOBS} jobs, and project '{project}' has its part of them ({counts[project] - 1}); "
            "submit again when some have ended, or remove some.",
        )
    return oldest


def _cancel_job(state: ClusterState, context: Context, command: c.CancelJob) -> Change:
    job = find_job(state, command.job_id)
    if job.status is S.CANCELLED or (job.terminal and command.if_active):
        return Change(state, job_id=job.job_id)
    if job.terminal:
        raise Refused("conflict", f"Job '{job.job_id}' is {job.status}; it cannot be cancelled.")
    return with_status(state, job, context, S.CANCELLED, command.reason)


def _stop_job(state: ClusterState, context: Context, command: c.StopJob) -> Change:
    job = find_job(state, command.job_id)
    if job.terminal:
        raise Refused("conflict", f"Job '{job.job_id}' is {job.status}; it cannot be stopped.")
    if job.status is S.STOPPING:
        return Change(state, job_id=job.job_id)
    if job.status in (S.QUEUED, S.PAUSED, S.RECOVERING):
        stopped = state.level >= Feature.STOPPED_JOBS
        reason = _stopped_at_once(job) if stopped else _stopped_at_once_before_level_2(job)
        return with_status(
            state, job, context, S.CANCELLED, reason, stop_requested=True, stopped=stopped
        )
    return with_status(state, job, context, S.STOPPING, command.reason, stop_requested=True)


def _stopped_at_once(job: Job) -> str:
    if job.generation is None:
        return "stopped on request before it started"
    newest = job.newest_checkpoint()
    left = f"its checkpoint of step {newest.step} is kept" if newest else "it has no checkpoint"
    if job.status is not S.RECOVERING:
        left = "what its script had saved is kept" if job.spec.script else left
        return f"stopped on request while it was {job.status.lower()}; {left}"
    return f"stopped on request while it recovered from a failure; {left}"


def _stopped_at_once_before_level_2(job: Job) -> str:
    if job.status is S.QUEUED:
        return "stopped before it started"
    newest = job.newest_checkpoint()
    left = f"newest checkpoint is step {newest.step}" if newest else "it has no checkpoint"
    return f"stopped while recovering; {left}"


def _stop_recovering(state: ClusterState, context: Context, command: c.StopRecovering) -> Change:
    job = find_job(state, command.job_id)
    if job.status is not S.RECOVERING:
        stop = c.StopJob(job_id=command.job_id, reason=command.reason)
        return _stop_job(state, context, stop)
    if job.stop_requested:
        return Change(state, job_id=job.job_id)
    return with_reason(state, job, context, command.reason, stop_requested=True)


def _remove_job(state: ClusterState, context: Context, command: c.RemoveJob) -> Change:
    job = state.known_job(command.job_id) or find_job(state, command.job_id)
    if not job.terminal:
        raise Refused("conflict", f"Job '{job.job_id}' is {job.status}; cancel it first.")
    if (other := needed_jobs(state).get(job.job_id)) is not None:
        raise Refused(
            "conflict",
            f"Job {other.job_id} ({other.name}) begins with the files of job '{job.job_id}', and has not stored them as its "
            "own yet. Wait until it has, or cancel it.",
        )
    state = without_run_directories_of(state, {job.job_id})
    if job.job_id not in state.jobs:
        return Change(with_evicted_removed(state, [job.job_id]), job_id=job.job_id)
    return Change(*move_to_leftovers(state, context, [job.job_id]), job.job_id)


HANDLERS: Final[Handlers] = {
    c.SubmitJob: submit_job,
    c.CancelJob: _cancel_job,
    c.StopJob: _stop_job,
    c.StopRecovering: _stop_recovering,
    c.RemoveJob: _remove_job,
}
