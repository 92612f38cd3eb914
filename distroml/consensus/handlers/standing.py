"""Sets hosts aside on which different jobs keep failing.

A failure counts against a host only once its job has run well elsewhere, so jobs that fail everywhere count against none.
And a program can fail wherever it likes, so what one project's jobs show closes a host to that project alone.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

from msgspec.structs import replace

from distroml.accounts import ALL_PROJECTS
from distroml.consensus.handlers.change import Change, Context, new_event
from distroml.consensus.state import ClusterState
from distroml.model import ENDURANCE_S, Job, JobStatus, NodeStatus
from distroml.model.standing import FailedJob, Standing, host_faults

STANDING_LEVEL: Final = 10
JOBS: Final = 3
"""So many different jobs set a host aside."""
JOBS_OF_OTHERS: Final = 2
"""For everybody, if so many of them are not of the project that has most."""
REMEMBERED_S: Final = 86_400.0
MAX_FAILED_JOBS: Final = 48
"""Kept for a node; ``JOBS`` of them for each project."""
ONE_IN: Final = 3
"""A project loses at most one in so many hosts, or one of two."""
AT_ONCE_S: Final = 60.0
"""A job that failed so soon after its start has run well after ``ENDURANCE_S``. Any other has to complete."""
_TRAINING: Final = (JobStatus.RUNNING, JobStatus.CHECKPOINTING)


def after_completion(change: Change, context: Context, job: Job) -> Change:
    """A job that completes speaks for the nodes that it ended on, and against others on which it failed."""
    if change.state.level < STANDING_LEVEL:
        return change
    used = _nodes_of(job)
    for name in sorted(used & change.state.nodes.keys()):
        standing = change.state.nodes[name].standing
        if standing.failed_jobs and not standing.is_aside_for(job.project):
            rest = tuple(one for one in standing.failed_jobs if one.project != job.project)
            change = _with_standing(change, name, replace(standing, failed_jobs=rest))
    failed_at = {name: one.decided_at for name, one in host_faults(job.incidents)}
    for name in sorted(failed_at.keys() - used):
        failed = FailedJob(failed_at[name], job.job_id, job.project)
        change = _judged(change, context, name, [failed])
    return change


def after_failure(change: Change, context: Context, job_id: str) -> Change:
    """Jobs may run for weeks, so a new failure on a host also asks those that have left it and still run."""
    state = change.state
    if state.level < STANDING_LEVEL or job_id not in state.jobs:
        return change
    incidents = state.jobs[job_id].incidents
    faults = host_faults(incidents[-2:])
    if not faults or faults[-1][1] is not incidents[-1]:
        return change
    name = faults[-1][0]
    running = [job for job in state.jobs.values() if job.incidents and job.status in _TRAINING]
    failed = [
        FailedJob(one.decided_at, job.job_id, job.project)
        for job in running
        if _has_endured(job, context.at) and name not in _nodes_of(job)
        for node, one in host_faults(job.incidents)
        if node == name and one.decided_at - (job.started_at or 0.0) <= AT_ONCE_S
    ]
    return _judged(change, context, name, failed) if failed else change


def _has_endured(job: Job, now: float) -> bool:
    running_at = job.generation.running_at if job.generation else None
    return running_at is not None and now - running_at >= ENDURANCE_S


def _nodes_of(job: Job) -> set[str]:
    return {member.node for member in job.generation.members} if job.generation else set()


def _judged(change: Change, context: Context, name: str, more: Iterable[FailedJob]) -> Change:
    node = change.state.nodes.get(name)
    if node is None or ALL_PROJECTS in node.standing.aside_for:
        return change
    before = node.standing
    since = max(before.since, context.at - REMEMBERED_S)
    failed = _newest([one for one in (*before.failed_jobs, *more) if one.at > since])
    counts = Counter(one.project for one in failed)
    aside_for = {*before.aside_for}
    aside_for |= {
        project
        for project, count in counts.items()
        if count >= JOBS and _can_spare(change.state, name, project)
    }
    of_others = len(failed) - max(counts.values(), default=0)
    is_common = len(failed) >= JOBS and of_others >= JOBS_OF_OTHERS
    if is_common and _can_spare(change.state, name, ALL_PROJECTS):
        aside_for = {ALL_PROJECTS}
    standing = replace(before, failed_jobs=failed, aside_for=tuple(sorted(aside_for)))
    change = _with_standing(change, name, standing)
    if standing.aside_for == before.aside_for:
        return change
    reason = "set aside, since different jobs failed there and ran on other nodes"
    event = new_event(context, "node", node=name, status=node.status.value, reason=reason)
    return replace(change, events=(*change.events, event))


def _newest(failed: Sequence[FailedJob]) -> tuple[FailedJob, ...]:
    """Each job once, and so few of each project that none pushes the others out."""
    counts: Counter[str] = Counter()
    kept = []
    by_job = {one.job_id: one for one in failed}
    for one in sorted(by_job.values(), key=lambda one: (one.at, one.job_id), reverse=True):
        counts[one.project] += 1
        if counts[one.project] <= JOBS:
            kept.append(one)
    return tuple(reversed(kept[:MAX_FAILED_JOBS]))


def _can_spare(state: ClusterState, name: str, project: str) -> bool:
    """Whether each project that would lose this host stays within the limit."""
    others = [
        node
        for node in state.nodes.values()
        if node.slots and node.status is NodeStatus.ALIVE and node.name != name
    ]
    limit = max(1, (len(others) + 1) // ONE_IN) if others else 0
    losers = {project}
    if project == ALL_PROJECTS:
        losers.update(one for node in others for one in node.standing.aside_for)
    return all(sum(node.standing.is_aside_for(one) for node in others) < limit for one in losers)


def _with_standing(change: Change, name: str, standing: Standing) -> Change:
    nodes = change.state.nodes | {name: replace(change.state.nodes[name], standing=standing)}
    return replace(change, state=replace(change.state, nodes=nodes))
