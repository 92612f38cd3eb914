"""Dependencies between jobs: one follows (``after``) or continues (``continues``) another.

The entry that finishes a job also releases or cancels the jobs waiting for it. No job ever waits for a finished or
removed job, so the scheduler only needs to check ``Job.awaits``.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any, Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import (
    Change,
    Context,
    Refused,
    make_room,
    stamped,
    unstarted_event,
)
from distroml.consensus.state import ClusterState
from distroml.model import TERMINAL, Job, JobStatus
from distroml.model.jobs.saved import UnstoredKind
from distroml.model.levels import Feature
from distroml.spec import JobSpec

MAX_AWAITING: Final = 1000
"""The maximum number of a project's jobs that wait for other jobs. One entry may update them all."""


def linked(state: ClusterState, job: Job) -> Job:
    """Resolve a new job's ``after`` and ``continues``. Raises Refused if either is invalid."""
    if job.spec.continues is not None:
        job = replace(job, spec=_continuing(state, job.spec, job.spec.continues))
    if job.spec.after is None:
        return job
    other = _find(state, job.spec, job.spec.after, "after")
    if other.status is JobStatus.COMPLETED:
        if stale := _stale_files(job, other):
            raise Refused("invalid-spec", f"after: {stale}.")
        return job
    if other.terminal:
        raise Refused(
            "invalid-spec",
            f"after: the job is to follow {_named(other)}, which is {other.outcome} and will never complete. Run that one "
            "again, a script with 'distroml resubmit', and name the new job with --after.",
        )
    if (
        sum(existing.awaits and existing.project == job.project for existing in state.jobs.values())
        >= MAX_AWAITING
    ):
        raise Refused(
            "quota-exceeded",
            f"after: {MAX_AWAITING} jobs of project '{job.project}' wait for other jobs, which is the limit; submit "
            "again when some have started.",
        )
    return replace(job, awaits=True, reason=waiting_for(other))


def waiting_for(other: Job) -> str:
    """Return the status reason for a job that waits for ``other``."""
    why = f": {other.unstored_text}" if other.unstored else ""
    return f"waiting for {_named(other)} to complete{why}"


def with_dependents_updated(state: ClusterState, other: Job) -> ClusterState:
    """Update the reasons of the jobs waiting for ``other`` to show what it has yet to store."""
    reason = waiting_for(other)
    followers = {
        job.job_id: replace(job, reason=reason)
        for job in state.jobs.values()
        if job.awaits and job.spec.after == other.job_id and job.status is JobStatus.QUEUED
    }
    return replace(state, jobs=state.jobs | followers) if followers else state


def _stale_files(job: Job, other: Job) -> str:
    """Return why a script cannot start from the files of a completed job; empty if it can."""
    for note in other.unstored if job.spec.script is not None else ():
        if note.kind is UnstoredKind.OVER_LIMIT:
            return (
                f"{_named(other)} has completed, but {note.text}. Have that job pack its files into archives, "
                "or leave some out with 'keep'"
            )
    return ""


def _continuing(state: ClusterState, spec: JobSpec, job_id: str) -> JobSpec:
    """Return ``spec`` with its dependency resolved to the job that actually has the files.

    A job that never stored files passes on the dependency that it would have started from.
    """
    old = _find(state, spec, job_id, "continues")
    if old.spec.script is None:
        raise Refused(
            "invalid-spec",
            f"continues: {_named(old)} runs no script, so it has no files. Go on from its checkpoint with init_from.job.",
        )
    if not old.terminal:
        raise Refused(
            "conflict",
            f"continues: {_named(old)} is {old.status}, and only an ended job can be continued. End it with "
            f"'distroml stop {job_id}', or let a job follow it with 'distroml submit --after {job_id}'.",
        )
    continues = job_id if old.folder is not None or old.is_storing else old.spec.continues
    if continues is not None and spec.after is not None:
        raise Refused(
            "invalid-spec",
            f"after: a job begins with the files of one job, and this one has those of job {continues}. Leave --after "
            f"out, or begin with the files of the other by 'distroml submit --after {spec.after}'.",
        )
    after = None if continues is not None else spec.after or old.spec.after
    if (
        spec.after is None
        and (source := continues or after)
        and (not state.known_job(source) or _is_freed(state, source))
    ):
        raise Refused(
            "invalid-spec",
            f"continues: {_named(old)} has no files of its own, and job {source}, whose files it was to begin with, has "
            "been removed. Begin anew with 'distroml submit'.",
        )
    return replace(spec, continues=continues, after=after)


def _find(state: ClusterState, spec: JobSpec, job_id: str, field: str) -> Job:
    """Return the job that ``field`` refers to, or raise Refused.

    A job of another project is treated as missing, so that neither its files nor its existence are revealed.
    """
    other = state.known_job(job_id)
    if other is None or other.project != spec.project:
        raise Refused("invalid-spec", f"{field}: project '{spec.project}' has no job '{job_id}'.")
    if spec.script and other.spec.script and _is_freed(state, job_id):
        raise Refused(
            "invalid-spec",
            f"{field}: the files of {_named(other)} were deleted by 'distroml checkpoint free', so no job can begin with "
            "them. Run it again, and name the new job.",
        )
    return other


def _is_freed(state: ClusterState, job_id: str) -> bool:
    return job_id not in state.jobs and state.leftovers[job_id].freed


def _named(job: Job) -> str:
    return f"job {job.job_id} ({job.name})"


def resolve_dependents(context: Context, change: Change) -> Change:
    """Extend a change to release or cancel the jobs that wait for any job it finished."""
    state = change.state
    if state.level < Feature.JOB_CHAINS:
        return change
    ends = (
        event
        for event in change.events
        if event.type == "state" and event.data["status"] in TERMINAL
    )
    ended = [state.jobs[event.job_id] for event in ends if event.job_id in state.jobs]
    if not ended:
        return change
    followers: defaultdict[str | None, list[Job]] = defaultdict(list)
    for job in state.jobs.values():
        if job.awaits:
            followers[job.spec.after].append(job)
    changed: dict[str, Job] = {}
    while ended:
        other = ended.pop()
        for job in followers.pop(other.job_id, ()):
            state, job = stamped(state, job, context, **_outcome(job, other, context))
            changed[job.job_id] = job
            if job.terminal:
                ended.append(job)
    if not changed:
        return change
    events = [unstarted_event(context, job) for job in changed.values()]
    state, removed = make_room(replace(state, jobs=state.jobs | changed), context)
    return replace(change, state=state, events=(*change.events, *events, *removed))


def _outcome(job: Job, other: Job, context: Context) -> dict[str, Any]:
    """Return the field updates for ``job`` now that its dependency ``other`` has finished."""
    if other.status is not JobStatus.COMPLETED:
        reason = f"it never started: it was to follow {_named(other)}, which is {other.outcome}"
        return {"status": JobStatus.CANCELLED, "reason": reason, "finished_at": context.at}
    if stale := _stale_files(job, other):
        reason = f"it never started: {stale}"
        return {"status": JobStatus.CANCELLED, "reason": reason, "finished_at": context.at}
    if job.status is JobStatus.PAUSED:
        return {"awaits": False}
    return {"awaits": False, "reason": f"{_named(other)} has completed; waiting to be scheduled"}
