"""Sets aside hosts on which several different jobs fail.

A failure counts against a host only after its job has run successfully elsewhere, so a job that fails everywhere blames
no host. A job without restarts cannot show this, so other jobs of the same program serve as the comparison.

Because a program can fail on any host it chooses, a user's failures close the host only to that user, and only for a
day. Below ``Feature.EXCLUSIONS``, the host is closed to the project, or to all projects, until an operator readmits it.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Hashable, Iterable, Sequence
from functools import partial
from operator import attrgetter
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, new_event, updated
from distroml.consensus.state import ClusterState
from distroml.model import ENDURANCE_S, Job, JobStatus, Node, NodeStatus
from distroml.model.accounts import ALL_PROJECTS
from distroml.model.commands.health import ReadmitHost
from distroml.model.jobs.health import JobHealth
from distroml.model.levels import Feature
from distroml.model.nodes.host_failures import Exclusion, FailedJob, HostFailures, host_faults

JOBS: Final = 3
"""The number of distinct failed jobs that sets a host aside."""
JOBS_OF_OTHERS: Final = 2
"""The number of failed jobs outside the most affected project that sets a host aside for everyone."""
REMEMBERED_S: Final = 86_400.0
MAX_FAILED_JOBS: Final = 48
"""The maximum number of failed jobs recorded per node, with at most ``JOBS`` per user."""
ONE_IN: Final = 3
"""The limit on hosts set aside for a user: 1/ONE_IN of all hosts, or one of two."""
AT_ONCE_S: Final = 60.0
"""The time after a job's start within which a failure counts as immediate.

Such a job proves healthy by running elsewhere for ``ENDURANCE_S``. Any other job must complete.
"""
IN_A_ROW: Final = 5
"""The number of consecutive jobs without restarts that must fail to blame a host.

A few bad configurations of a sweep can land on one host by chance.
"""
OUTLIVES: Final = 5
"""The factor by which a comparison job must outlast the failed jobs to count as healthy.

It must also have run for ``SETTLED_S``.
"""
SETTLED_S: Final = 10.0
MAX_COMPARED: Final = 256
"""The number of a project's most recent jobs that are searched for comparison jobs."""
_TRAINING: Final = (JobStatus.RUNNING, JobStatus.CHECKPOINTING)


def after_completion(change: Change, context: Context, job: Job) -> Change:
    """Update the hosts' failure records after a job has completed.

    On the hosts where the job completed, its user is readmitted and its project's failures are cleared, unless the host
    is set aside for that project. The job's earlier failures count against the other hosts.
    """
    if change.state.level < Feature.HOST_FAILURES:
        return change
    used = _nodes_of(job)
    for name in sorted(used & change.state.nodes.keys()):
        change = _lifted(
            change,
            context,
            name,
            lambda exclusion: exclusion.is_for_user(job.project, job.submitted_by),
        )
        failures = change.state.nodes[name].failures
        if failures.failed_jobs and not failures.is_aside_for(job.project):
            rest = tuple(
                failure for failure in failures.failed_jobs if failure.project != job.project
            )
            change = with_failures(change, name, replace(failures, failed_jobs=rest))
    failed_at = {name: incident.decided_at for name, incident in host_faults(job.incidents)}
    for name in sorted(failed_at.keys() - used):
        failed = FailedJob(failed_at[name], job.job_id, job.project)
        change = _judged(change, context, name, [failed])
    return change


def after_failure(change: Change, context: Context, job_id: str) -> Change:
    """Reassess the host of a new failure, using jobs that failed there and now run elsewhere.

    Jobs may run for weeks, so waiting for them to complete would take too long.
    """
    state = change.state
    if state.level < Feature.HOST_FAILURES or job_id not in state.jobs:
        return change
    incidents = state.jobs[job_id].incidents
    faults = host_faults(incidents[-2:])
    if not faults or faults[-1][1] is not incidents[-1]:
        return change
    name = faults[-1][0]
    running = [job for job in state.jobs.values() if job.incidents and job.status in _TRAINING]
    failed = [
        FailedJob(incident.decided_at, job.job_id, job.project)
        for job in running
        if _has_endured(job, context.at) and name not in _nodes_of(job)
        for node, incident in host_faults(job.incidents)
        if node == name and incident.decided_at - (job.started_at or 0.0) <= AT_ONCE_S
    ]
    if state.jobs[job_id].spec.max_restarts == 0:
        failed += _without_restarts(state, state.jobs[job_id], name, context.at)
    return _judged(change, context, name, failed) if failed else change


def _without_restarts(state: ClusterState, last: Job, name: str, now: float) -> list[FailedJob]:
    """Return the failed jobs that count against host ``name`` for a program without restarts.

    ``last`` is the job that just failed. The result is empty unless the program's last ``IN_A_ROW`` jobs on the host
    all failed immediately, and the program runs successfully on hosts where it has not failed.
    """
    own = [
        job for job in state.jobs.values() if job.generation and job.spec.project == last.project
    ]
    own.sort(key=attrgetter("submit_index"))
    same_program = [job for job in own[-MAX_COMPARED:] if _program(job) == _program(last)]
    here = [job for job in same_program if name in _nodes_of(job)]
    # Ignore later submissions: they may simply not have failed yet.
    ended = [job for job in here if job.submit_index <= last.submit_index][-IN_A_ROW:]
    if len(ended) < IN_A_ROW or any(_failed_on(job) != name for job in ended):
        return []
    longest_s = max(_ran_s(job, now) for job in ended)
    suspects = {name, *map(_failed_on, same_program)}
    runs_well = any(
        job.status is JobStatus.COMPLETED
        or (job.status in _TRAINING and _ran_s(job, now) >= max(SETTLED_S, OUTLIVES * longest_s))
        for job in same_program
        if suspects.isdisjoint(_nodes_of(job))
    )
    if longest_s > AT_ONCE_S or not runs_well:
        return []
    return [FailedJob(job.finished_at or now, job.job_id, job.project) for job in ended]


def _program(job: Job) -> tuple[object, ...]:
    """Return a key that identifies a job's program and is equal for all jobs of a sweep."""
    spec = job.spec
    words = (spec.script or "").split()
    at = next((at for at, word in enumerate(words) if word.endswith((".py", ".sh"))), None)
    if at is None and "-m" in words:
        at = words.index("-m") + 1
    return spec.code, spec.entrypoint, spec.model, spec.resources, words[: (at or 0) + 1]


def _failed_on(job: Job) -> str | None:
    faults = host_faults(job.incidents[-1:]) if job.status is JobStatus.FAILED else []
    return faults[0][0] if faults else None


def _ran_s(job: Job, now: float) -> float:
    return (job.finished_at or now) - (job.started_at or now)


def _has_endured(job: Job, now: float) -> bool:
    running_at = job.generation.running_at if job.generation else None
    return running_at is not None and now - running_at >= ENDURANCE_S


def _nodes_of(job: Job) -> set[str]:
    return {member.node for member in job.generation.members} if job.generation else set()


def _judged(change: Change, context: Context, name: str, more: Iterable[FailedJob]) -> Change:
    """Add failed jobs to a host's record, and set the host aside if there are enough."""
    node = change.state.nodes.get(name)
    if node is None or ALL_PROJECTS in node.failures.aside_for:
        return change
    before = node.failures
    since = max(before.since, context.at - REMEMBERED_S)
    recent = [failure for failure in (*before.failed_jobs, *more) if failure.at > since]
    judge = _judged_by_user if change.state.level >= Feature.EXCLUSIONS else _judged_by_project
    return judge(change, context, name, recent)


def _judged_by_user(
    change: Change, context: Context, name: str, recent: Sequence[FailedJob]
) -> Change:
    """Set a host aside for each user who has had enough jobs fail on it."""
    before, owner_of = change.state.nodes[name].failures, partial(_owner_of, change.state)
    failed, others = _newest(recent, owner_of), _other_hosts(change.state, name)
    added = [
        Exclusion(
            project=project,
            user=user,
            job_ids=tuple(
                failure.job_id for failure in failed if owner_of(failure) == (project, user)
            ),
            expires_at=context.at + REMEMBERED_S,
        )
        for (project, user), count in Counter(map(owner_of, failed)).items()
        if count >= JOBS
        and not before.excludes_user(project, user)
        and sum(node.failures.excludes_user(project, user) for node in others) < _most_aside(others)
    ]
    failures = replace(before, failed_jobs=failed, exclusions=(*before.exclusions, *added))
    change = with_failures(change, name, failures)
    reason = "set aside for a user whose jobs failed there and not on other nodes"
    return announced(change, context, name, reason) if added else change


def _owner_of(state: ClusterState, failed: FailedJob) -> tuple[str, str]:
    """Return a job's project and user. The user of a purged job is ""."""
    job = state.jobs.get(failed.job_id)
    return failed.project, job.submitted_by if job else ""


def _judged_by_project(
    change: Change, context: Context, name: str, recent: Sequence[FailedJob]
) -> Change:
    """Set the host aside for projects, or for all. Only below ``Feature.EXCLUSIONS``."""
    before, failed = change.state.nodes[name].failures, _newest(recent, attrgetter("project"))
    counts = Counter(failure.project for failure in failed)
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
    failures = replace(before, failed_jobs=failed, aside_for=tuple(sorted(aside_for)))
    change = with_failures(change, name, failures)
    if failures.aside_for == before.aside_for:
        return change
    reason = "set aside, since different jobs failed there and not on other nodes"
    return announced(change, context, name, reason)


def _newest(
    failed: Sequence[FailedJob], owner_of: Callable[[FailedJob], Hashable]
) -> tuple[FailedJob, ...]:
    """Return the most recent distinct failed jobs, capped per owner so that none crowds out others."""
    counts: Counter[Hashable] = Counter()
    newest = []
    by_job = {failure.job_id: failure for failure in failed}
    for job in sorted(by_job.values(), key=lambda job: (job.at, job.job_id), reverse=True):
        counts[owner_of(job)] += 1
        if counts[owner_of(job)] <= JOBS:
            newest.append(job)
    return tuple(reversed(newest[:MAX_FAILED_JOBS]))


def _other_hosts(state: ClusterState, name: str) -> list[Node]:
    return [
        node
        for node in state.nodes.values()
        if node.slots and node.status is NodeStatus.ALIVE and node.name != name
    ]


def _most_aside(others: Sequence[Node]) -> int:
    return max(1, (len(others) + 1) // ONE_IN) if others else 0


def _can_spare(state: ClusterState, name: str, project: str) -> bool:
    """Return whether every project that would lose this host stays within the ``ONE_IN`` limit."""
    others = _other_hosts(state, name)
    limit = _most_aside(others)
    losers = {project}
    if project == ALL_PROJECTS:
        losers.update(affected for node in others for affected in node.failures.aside_for)
    return all(
        sum(node.failures.is_aside_for(affected) for node in others) < limit for affected in losers
    )


def with_failures(change: Change, name: str, failures: HostFailures) -> Change:
    """Return ``change`` with a node's failure record replaced."""
    nodes = change.state.nodes | {name: replace(change.state.nodes[name], failures=failures)}
    return replace(change, state=replace(change.state, nodes=nodes))


def announced(change: Change, context: Context, name: str, reason: str) -> Change:
    """Add an event about a node. All projects see its reason."""
    status = change.state.nodes[name].status.value
    event = new_event(context, "node", node=name, status=status, reason=reason)
    return replace(change, events=(*change.events, event))


def trusting_gpus(health: JobHealth, node: Node) -> JobHealth:
    """Return a job's health with none of this node's GPUs set aside."""
    return replace(
        health, faulty_gpus=tuple(uuid for uuid in health.faulty_gpus if not node.gpu(uuid))
    )


def with_gpus_readmitted(state: ClusterState, context: Context, node: Node) -> ClusterState:
    """Readmit a node's GPUs for every job for which they were set aside."""
    for job in [
        candidate
        for candidate in state.jobs.values()
        if any(map(node.gpu, candidate.health.faulty_gpus))
    ]:
        state = updated(state, job, context, checked=trusting_gpus(job.health, node))
    return state


def _lifted(
    change: Change, context: Context, name: str, ends: Callable[[Exclusion], bool]
) -> Change:
    failures = change.state.nodes[name].failures
    remaining = tuple(exclusion for exclusion in failures.exclusions if not ends(exclusion))
    if remaining == failures.exclusions:
        return change
    change = with_failures(change, name, replace(failures, exclusions=remaining))
    return announced(change, context, name, "readmitted for a user whose jobs had failed there")


def _readmit(state: ClusterState, context: Context, command: ReadmitHost) -> Change:
    if command.name not in state.nodes:
        return Change(state)
    return _lifted(
        Change(state), context, command.name, lambda exclusion: exclusion.has_expired(command.now)
    )


HANDLERS: Final[Handlers] = {ReadmitHost: _readmit}
