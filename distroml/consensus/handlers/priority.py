"""The handler that changes a job's priority in its spec, where all components read it."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    find_job,
    with_job,
)
from distroml.consensus.state import ClusterState
from distroml.model.commands.priority import SetPriority
from distroml.spec import MAX_PRIORITY


def _set_priority(state: ClusterState, context: Context, command: SetPriority) -> Change:
    job = find_job(state, command.job_id)
    if job.terminal:
        raise Refused(
            "conflict", f"Job '{job.job_id}' is {job.outcome}; its priority no longer matters."
        )
    if abs(command.priority) > MAX_PRIORITY:  # a Raft snapshot with this value could not be decoded
        raise Refused("invalid-spec", f"priority: must be from {-MAX_PRIORITY} to {MAX_PRIORITY}.")
    # Preserve the job's timestamp: timeouts depend on its last real change.
    changed = replace(job, spec=replace(job.spec, priority=command.priority))
    return Change(with_job(state, changed), job_id=job.job_id)


HANDLERS: Final[Handlers] = {SetPriority: _set_priority}
