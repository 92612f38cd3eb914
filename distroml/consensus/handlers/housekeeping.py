"""Handlers that relabel jobs, purge finished jobs and delete their leftover files."""

from __future__ import annotations

from itertools import islice
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    find_job,
    make_room,
    move_to_leftovers,
    needed_jobs,
    updated,
)
from distroml.consensus.handlers.leftovers import freed, is_empty
from distroml.consensus.handlers.loose_files import without_run_directories_of
from distroml.consensus.protected_checkpoints import init_source_jobs
from distroml.consensus.state import ClusterState
from distroml.model.commands.housekeeping import (
    PURGE_BATCH,
    ConfirmDeletions,
    DeleteLeftovers,
    LabelJob,
    PurgeJobs,
)
from distroml.model.jobs.leftovers import LEADER
from distroml.spec.labels import MAX_TAGS


def _label_job(state: ClusterState, context: Context, command: LabelJob) -> Change:
    job = find_job(state, command.job_id)
    labels = command.change.applied_to(job.labels)
    if len(labels.tags) > MAX_TAGS:
        raise Refused(
            "invalid-spec",
            f"tags: job '{job.job_id}' would have {len(labels.tags)} tags, and {MAX_TAGS} is the limit; remove some.",
        )
    # Preserve the job's timestamp: timeouts and eviction order depend on its last real change.
    stamp = replace(context, index=job.change_index, at=job.changed_at)
    state, removed = make_room(updated(state, job, stamp, relabelled=labels), context)
    return Change(state, removed, job.job_id)


def _purge_jobs(state: ClusterState, context: Context, command: PurgeJobs) -> Change:
    needed = needed_jobs(state)
    selected = (job for job in state.jobs.values() if command.removes(job, needed))
    job_ids = tuple(job.job_id for job in islice(selected, PURGE_BATCH))
    state = without_run_directories_of(state, set(job_ids))
    return Change(*move_to_leftovers(state, context, job_ids), job_ids=job_ids)


def _delete_leftovers(state: ClusterState, context: Context, command: DeleteLeftovers) -> Change:
    users, leftovers = init_source_jobs(state), state.leftovers.copy()
    successors = needed_jobs(state)
    for job_id in command.job_ids:
        leftover = leftovers.get(job_id)
        if leftover is None or leftover.project != command.project:
            raise Refused("not-found", f"No files of a removed job '{job_id}' are known.")
        if job_id in users:
            raise Refused(
                "conflict",
                f"Job {users[job_id]} begins with a checkpoint of job '{job_id}'; wait until it has ended, or cancel it.",
            )
        if leftover.evicted and job_id in successors:
            raise Refused(
                "conflict",
                f"Job {successors[job_id].job_id} begins with the files of job '{job_id}', and has not stored them as its "
                "own yet. Wait until it has, or cancel it.",
            )
        leftovers[job_id] = freed(state, leftover)
    return Change(replace(state, leftovers=leftovers))


def _confirm_deletions(state: ClusterState, context: Context, command: ConfirmDeletions) -> Change:
    leftovers = state.leftovers.copy()
    for job_id, index in command.deleted.items():
        leftover = leftovers.get(job_id)
        if leftover is None or leftover.deletion is None or leftover.deletion.index != index:
            continue
        others = (name for name in leftover.deletion.pending if name != command.node)
        if pending := tuple(name for name in others if name == LEADER or name in state.nodes):
            leftovers[job_id] = replace(
                leftover, deletion=replace(leftover.deletion, pending=pending)
            )
        elif is_empty(done := replace(leftover, deletion=None)):
            del leftovers[job_id]
        else:
            leftovers[job_id] = done
    return Change(replace(state, leftovers=leftovers))


HANDLERS: Final[Handlers] = {
    LabelJob: _label_job,
    PurgeJobs: _purge_jobs,
    DeleteLeftovers: _delete_leftovers,
    ConfirmDeletions: _confirm_deletions,
}
