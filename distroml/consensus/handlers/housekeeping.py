"""Labels of jobs are changed, and ended jobs are purged."""

from __future__ import annotations

from itertools import islice
from typing import Final

from msgspec.structs import replace

from distroml.commands.housekeeping import PURGE_BATCH, LabelJob, PurgeJobs
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    find_job,
    make_room,
    needed_jobs,
    new_event,
    updated,
    without_jobs,
)
from distroml.consensus.state import ClusterState
from distroml.labels import MAX_TAGS


def _label_job(state: ClusterState, context: Context, command: LabelJob) -> Change:
    job = find_job(state, command.job_id)
    labels = command.change.applied_to(job.labels)
    if len(labels.tags) > MAX_TAGS:
        raise Refused(
            "invalid-spec",
            f"tags: job '{job.job_id}' would have {len(labels.tags)} tags, and {MAX_TAGS} is the limit; remove some.",
        )
    # The job keeps its stamp: timeouts and the order of eviction go by its last real change.
    stamp = replace(context, index=job.change_index, at=job.changed_at)
    state, removed = make_room(updated(state, job, stamp, relabelled=labels), context)
    return Change(state, removed, job.job_id)


def _purge_jobs(state: ClusterState, context: Context, command: PurgeJobs) -> Change:
    needed = needed_jobs(state)
    selected = (job for job in state.jobs.values() if command.removes(job, needed))
    job_ids = tuple(job.job_id for job in islice(selected, PURGE_BATCH))
    events = tuple(new_event(context, "removed", job_id=job_id) for job_id in job_ids)
    return Change(replace(state, jobs=without_jobs(state, job_ids)), events, job_ids=job_ids)


HANDLERS: Final[Handlers] = {LabelJob: _label_job, PurgeJobs: _purge_jobs}
