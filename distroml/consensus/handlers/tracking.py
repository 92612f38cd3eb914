"""The handler that records a job's export progress to its experiment trackers."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused, find_job, updated
from distroml.consensus.state import ClusterState
from distroml.model.commands.tracking import RecordTracking
from distroml.spec.tracking import joined


def _record_tracking(state: ClusterState, context: Context, command: RecordTracking) -> Change:
    job = find_job(state, command.job_id)
    before, after = job.trackers.get(command.tracker), command.progress
    if before is None or before.status.is_terminal or after.revision != before.revision + 1:
        raise Refused(
            "conflict",
            f"{command.tracker} of job '{job.job_id}' does not expect revision {after.revision}",
        )
    sent = before.sent if after.batch == before.batch else joined(before.sent, before.batch)
    after = replace(after, sent=() if after.status.is_terminal else sent)
    # Preserve the job's timestamp: timeouts and eviction order depend on its last real change.
    stamp = replace(context, index=job.change_index, at=job.changed_at)
    trackers = {**job.trackers, command.tracker: after}
    return Change(updated(state, job, stamp, trackers=trackers), job_id=job.job_id)


HANDLERS: Final[Handlers] = {RecordTracking: _record_tracking}
