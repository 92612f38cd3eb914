"""The input and result types of command handlers, and the state updates they share."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter
from typing import Any

import msgspec
from msgspec import Struct
from msgspec.structs import replace

from distroml.common.text.shortening import shortened
from distroml.consensus.accounting.shares import over_fair_share
from distroml.consensus.accounting.timelines import recorded
from distroml.consensus.accounting.timesheets import counted
from distroml.consensus.handlers.leftovers import with_leftovers_of
from distroml.consensus.protected_checkpoints import init_source_jobs
from distroml.consensus.state import MAX_ENDED_BYTES, MAX_ENDED_INCIDENTS, ClusterState
from distroml.model import (
    ASSIGNED,
    TERMINAL,
    TRANSITIONS,
    Cause,
    Event,
    Incident,
    Job,
    JobStatus,
    levels,
)
from distroml.model.jobs.health import JobHealth
from distroml.model.levels import Feature

_ENDED_ERROR_BYTES = 768


class Refused(Exception):
    """The rejection of a command. The state machine catches it and returns it as an ``Outcome``."""

    def __init__(self, slug: str, detail: str) -> None:
        super().__init__(detail)
        self.slug = slug
        self.detail = detail


class Context(Struct, frozen=True):
    """The log entry metadata that a handler may read besides the command."""

    index: int
    at: float
    in_place: bool = False
    """Whether the job, key and outcome tables are unshared and may be mutated (see ``batches``)."""


class Change(Struct, frozen=True):
    """A handler's result: the new state and the events that the command caused."""

    state: ClusterState
    events: tuple[Event, ...] = ()
    job_id: str | None = None
    job_ids: tuple[str, ...] = ()
    """The jobs changed by a command that affects several."""


Handlers = dict[type, Callable[[ClusterState, Context, Any], Change]]
"""The handler for each command type. ``Refused`` is the only exception that a handler may raise."""


def find_job(state: ClusterState, job_id: str) -> Job:
    """Return the job with this id, or raise Refused if it is unknown or was evicted."""
    job = state.jobs.get(job_id)
    if job is None and state.known_job(job_id):
        raise Refused(
            "not-found",
            f"Job '{job_id}' has ended and was evicted, so it cannot be changed. 'distroml checkpoint free' deletes its "
            "files, and 'distroml rm' its record.",
        )
    if job is None:
        raise Refused("not-found", f"There is no job '{job_id}'.")
    return job


def current_job(
    state: ClusterState, job_id: str, generation: int, *statuses: JobStatus, outgoing: bool = False
) -> Job:
    """Return a job if it is at ``generation`` and in one of ``statuses``, or raise Refused.

    With ``outgoing``, the generation that a planned change is replacing is accepted too.
    """
    job = find_job(state, job_id)
    relieved = job.outgoing.number if outgoing and job.outgoing else None
    if generation not in (job.generation_number, relieved):
        raise Refused(
            "stale-generation",
            f"job '{job_id}' is at generation {job.generation_number}, not {generation}",
        )
    if job.status not in statuses:
        raise Refused("wrong-status", f"job '{job_id}' is {job.status}")
    return job


def with_job(state: ClusterState, job: Job) -> ClusterState:
    """Return the state with ``job`` inserted or replaced."""
    jobs = without_jobs(state, ())
    jobs[job.job_id] = job
    return replace(state, jobs=jobs)


def without_jobs(state: ClusterState, removed: Iterable[str]) -> dict[str, Job]:
    """Return a copy of the job table, in the same order, without the ``removed`` jobs."""
    jobs = state.jobs.copy()  # 5x as fast as dict() for thousands of jobs after a deletion
    for job_id in removed:
        del jobs[job_id]
    return jobs


def move_to_leftovers(
    state: ClusterState,
    context: Context,
    job_ids: Sequence[str],
    *,
    evicted: bool = False,
    arriving: Job | None = None,
) -> tuple[ClusterState, tuple[Event, ...]]:
    """Replace finished jobs with records of their leftover files; return the state and the events.

    The returned state has a new job table. If ``evicted`` is true, no user requested the removal, so the jobs' results
    are preserved. ``arriving`` is the new job that they make room for.
    """
    needed = {*needed_jobs(state), *init_source_jobs(state)}
    if arriving is not None and arriving.needs:
        needed.add(arriving.needs)
    jobs = [state.jobs[job_id] for job_id in job_ids]
    state, dropped = with_leftovers_of(state, jobs, context.at, evicted=evicted, needed=needed)
    events = [new_event(context, "removed", job_id=job_id) for job_id in job_ids]
    events += [
        new_event(
            context,
            "leftover_dropped",
            job=key,
            store=leftover.store,
            size_bytes=leftover.size_bytes,
        )
        for key, leftover in dropped.items()
        if leftover.size_bytes
    ]
    return replace(state, jobs=without_jobs(state, job_ids)), tuple(events)


def updated(state: ClusterState, job: Job, context: Context, **changes: Any) -> ClusterState:
    """Apply ``changes`` to a job, stamp it with the entry's time and index, and store it."""
    return with_job(*stamped(state, job, context, **changes))


def stamped(
    state: ClusterState, job: Job, context: Context, **changes: Any
) -> tuple[ClusterState, Job]:
    """Apply ``changes`` to a job and update its timestamps and accounting, without storing it.

    Unlike ``updated``, this lets a caller change many jobs and copy the job table only once.
    """
    job = replace(job, changed_at=context.at, change_index=context.index, **changes)
    state, job = counted(state, job)
    job = recorded(state.level, state.jobs[job.job_id], job)
    if job.terminal:
        job = replace(job, awaits=False, size_bytes=0)
        written = levels.as_of(state.level, job)
        job = replace(job, size_bytes=len(msgspec.msgpack.encode(written)))
    return state, job


def unstarted_event(context: Context, job: Job) -> Event:
    """Create the status event for a job that has never had a generation."""
    return new_event(
        context,
        "state",
        job_id=job.job_id,
        status=job.status.value,
        reason=job.reason,
        generation=0,
    )


def needed_jobs(state: ClusterState) -> dict[str, Job]:
    """Map the id of each job that cannot be removed yet to an active job that depends on it.

    The result is empty below feature level 8.
    """
    active = [job for job in state.jobs.values() if job.status not in TERMINAL]  # most have ended
    return {other: job for job in active if (other := job.needs) is not None}


def make_room(state: ClusterState, context: Context) -> tuple[ClusterState, tuple[Event, ...]]:
    """Evict the oldest finished jobs beyond ``MAX_ENDED_BYTES``; return the state and the events."""
    over_bytes = sum(map(attrgetter("size_bytes"), state.jobs.values())) - MAX_ENDED_BYTES
    if over_bytes <= 0:
        return state, ()
    if state.level >= Feature.BATCHED_EVICTION:
        # Evict a little extra, so that not every finishing job triggers an eviction.
        over_bytes += MAX_ENDED_BYTES // 100
    needed = needed_jobs(state)
    ended = [job for job in state.jobs.values() if job.terminal and job.job_id not in needed]
    ended.sort(key=attrgetter("change_index"))
    if state.level >= Feature.SHARED_LIMITS:
        sizes: Counter[str] = Counter()
        for job in state.jobs.values():
            sizes[job.spec.project] += job.size_bytes
        entries = ((job.job_id, job.project, job.size_bytes) for job in ended)
        ended = [state.jobs[job_id] for job_id in over_fair_share(sizes, MAX_ENDED_BYTES, entries)]
    removed: list[str] = []
    for job in ended:
        if over_bytes <= 0:
            break
        over_bytes -= job.size_bytes
        removed.append(job.job_id)
    return move_to_leftovers(state, context, removed, evicted=True)


def _of_ended(incidents: tuple[Incident, ...], level: int) -> tuple[Incident, ...]:
    """Return the incidents that a finished job retains: the first and the most recent.

    Among those with process output, only the first and the last retain the output.
    """
    if len(incidents) > MAX_ENDED_INCIDENTS:
        incidents = (incidents[0], *incidents[1 - MAX_ENDED_INCIDENTS :])
    with_output = [
        incident.number
        for incident in incidents
        if incident.cause.traceback or incident.cause.last_lines
    ]
    ends = {*with_output[:1], *with_output[-1:]}
    return tuple(
        incident
        if incident.number in ends
        else replace(incident, cause=_without_output(incident.cause, level))
        for incident in incidents
    )


def _without_output(cause: Cause, level: int) -> Cause:
    """Return a cause without its process's output. A long error gives way to the clues, which its verdict needs."""
    error = cause.error
    if error and level >= Feature.CLUES:
        error = shortened(error, _ENDED_ERROR_BYTES)
    return replace(cause, error=error, traceback=None, last_lines=())


def _health_of_ended(health: JobHealth, level: int) -> JobHealth | None:
    """Strip a finished job's health record of the data that only a running job needs."""
    if not health.counts:
        return None
    return JobHealth(
        run=replace(health.run, rollbacks=(), slowness=()),
        incidents=_of_ended(health.incidents, level),
        counts=health.counts,
        cutoffs=health.cutoffs,
    )


def _with_hosts_released(state: ClusterState, job_id: str) -> ClusterState:
    """Readmit the hosts that were set aside for a job that ends."""
    released = {
        name: replace(node, failures=node.failures.without_job(job_id))
        for name, node in state.nodes.items()
        if node.failures.is_marked
    }
    return replace(state, nodes=state.nodes | released) if released else state


def with_status(
    state: ClusterState, job: Job, context: Context, status: JobStatus, reason: str, **changes: Any
) -> Change:
    """Move a job to ``status`` and emit the event. Raises Refused if the transition is invalid."""
    if status not in TRANSITIONS[job.status]:
        raise Refused("wrong-status", f"job '{job.job_id}' is {job.status}, cannot be {status}")
    if job.ending is not None and status is not JobStatus.STOPPING:
        changes["ending"] = None
    if job.unstored and job.spec.script is None and status not in ASSIGNED:
        changes["unstored"] = ()  # only the workers had that checkpoint
    if status in TERMINAL:
        changes.setdefault("finished_at", context.at)
        changes["incidents"] = _of_ended(changes.get("incidents", job.incidents), state.level)
        changes["checked"] = _health_of_ended(job.health, state.level)
        if state.level >= Feature.HEALTH_CHECKS:  # only needed to give up on an active run
            changes["first_strike"] = ""
        if state.level >= Feature.EXCLUSIONS and job.health.counts:
            state = _with_hosts_released(state, job.job_id)
    generation = changes.get("generation", job.generation)
    event = new_event(
        context,
        "state",
        job_id=job.job_id,
        status=status.value,
        reason=reason,
        generation=generation.number if generation else 0,
    )
    state = updated(state, job, context, status=status, reason=reason, **changes)
    state, removed = make_room(state, context) if status in TERMINAL else (state, ())
    return Change(state, (*removed, event), job.job_id)


def with_reason(
    state: ClusterState, job: Job, context: Context, reason: str, **changes: Any
) -> Change:
    """Update a job's reason and fields without changing its status, and emit a state event."""
    generation = changes.get("generation", job.generation)
    event = new_event(
        context,
        "state",
        job_id=job.job_id,
        status=job.status.value,
        reason=reason,
        generation=generation.number if generation else 0,
    )
    changed = updated(state, job, context, reason=reason, **changes)
    return Change(changed, (event,), job.job_id)


def new_event(
    context: Context,
    type_: str,
    *,
    job_id: str | None = None,
    node: str | None = None,
    **data: Any,
) -> Event:
    """Create an event for the current log entry. The keys of ``data`` depend on ``type_``."""
    return Event(
        index=context.index, at=context.at, type=type_, job_id=job_id, node=node, data=data
    )
