"""The API representation of the scheduler's queue. Its inputs are already restricted to the caller's projects."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable
from typing import Annotated

from msgspec import Meta, Struct

from distroml.consensus.accounting.usage import Usage, takes_gpus, usage_of
from distroml.consensus.state import ClusterState
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.model import ADMITTED, WAITING, Job, JobStatus
from distroml.runtime.coordinator.scheduling.pending_reason import FAR_BEHIND, Obstacle, WaitKind
from distroml.runtime.coordinator.scheduling.queue_window import queue_order
from distroml.runtime.coordinator.scheduling.scheduler import Schedule

MAX_BLOCKERS = 5
_REASONS = {WaitKind.FAR_BEHIND: FAR_BEHIND, WaitKind.STARTING: "it is about to start"}
_PASSED_OVER = (WaitKind.TOO_LARGE, WaitKind.STORAGE, WaitKind.DEPENDENCY)


class BlockerView(Struct, frozen=True, kw_only=True):
    """A job that another job is waiting for."""

    job_id: str
    name: str
    project: str
    status: JobStatus
    slots: Annotated[int, Meta(description="slots that the blocking job holds")]


class QueueWaitView(Struct, frozen=True, kw_only=True):
    """The reason why a job is waiting, and the jobs that block it."""

    kind: WaitKind
    reason: str
    blocked_by: Annotated[
        list[BlockerView],
        Meta(
            description=f"the job ahead in the queue, or the {MAX_BLOCKERS} largest jobs that hold the needed resources"
        ),
    ]
    blocked_by_more: Annotated[
        int, Meta(description="number of additional blocking jobs visible to you")
    ]
    blocked_by_others: Annotated[
        bool, Meta(description="whether a job that is not visible to you also blocks this one")
    ]


class QueuedJobView(Struct, frozen=True, kw_only=True):
    """A waiting job with its position in the queue."""

    job_id: str
    name: str
    project: str
    status: JobStatus
    priority: int
    position: Annotated[
        int | None,
        Meta(
            description="queue position from 1, among jobs visible to you; null if the scheduler skips the job"
        ),
    ]
    project_position: Annotated[
        int | None, Meta(description="queue position within the job's project")
    ]
    workers: int
    min_workers: int
    gpus: Annotated[bool, Meta(description="whether each worker needs a GPU")]
    created_at: Timestamp
    wait: QueueWaitView
    blocks: Annotated[
        int, Meta(description="number of jobs visible to you that wait specifically for this one")
    ]


class ShareView(Struct, frozen=True, kw_only=True):
    """The current usage and fair share of a project that has running or waiting jobs."""

    project: str
    weight: float
    slots: Annotated[int, Meta(description="slots in use")]
    fair_slots: Annotated[
        float,
        Meta(
            description="the project's weighted fair share; slots that it cannot use go to other projects"
        ),
    ]
    quota_slots: int | None
    gpus: Annotated[int, Meta(description="GPUs in use")]
    fair_gpus: Annotated[
        float | None, Meta(description="fair share of GPUs; null if no GPUs are known")
    ]
    running_jobs: int
    waiting_jobs: int


class QueueView(Struct, frozen=True, kw_only=True):
    """A page of waiting jobs in scheduling order, and each project's share of the cluster.

    The order can change whenever a job starts, because that changes which project is next.
    """

    jobs: list[QueuedJobView]
    total: Annotated[int, Meta(description="number of jobs on all pages")]
    slots: Annotated[int, Meta(description="total slots of all schedulable nodes")]
    shares: list[ShareView]


def queue_view(
    state: ClusterState, plan: Schedule, project: str | None, offset: int, limit: int
) -> QueueView:
    """Build one page of the queue, for one project or for all."""
    jobs = list(state.jobs.values())
    holders = [job for job in jobs if job.status in ADMITTED]
    holders.sort(key=lambda job: (-usage_of(job).slots, job.submit_index))
    queue = _in_order([job for job in jobs if job.status in WAITING], plan)
    blocks = Counter(obstacle.ahead for _, obstacle in queue)
    places: Counter[str] = Counter()
    chosen = []
    for position, (job, obstacle) in enumerate(queue, 1):
        places[job.project] += 1
        if project in (None, job.project):
            chosen.append((job, obstacle, position, places[job.project]))
    return QueueView(
        jobs=[
            QueuedJobView(
                job_id=job.job_id,
                name=job.spec.name,
                project=job.project,
                status=job.status,
                priority=job.spec.priority,
                position=None if obstacle.kind in _PASSED_OVER else position,
                project_position=None if obstacle.kind in _PASSED_OVER else place,
                workers=job.spec.resources.workers,
                min_workers=job.spec.resources.fewest,
                gpus=takes_gpus(job.spec),
                created_at=timestamp(job.created_at),
                wait=_wait(job, obstacle, state, plan, holders),
                blocks=blocks[job.job_id],
            )
            for job, obstacle, position, place in chosen[offset : offset + limit]
        ],
        total=len(chosen),
        slots=sum(host.slots for host in plan.left.values() if not host.closed),
        shares=_shares(state, plan, holders, places),
    )


def _in_order(waiting: list[Job], plan: Schedule) -> list[tuple[Job, Obstacle]]:
    """Return the waiting jobs in queue order, each with the reason why it cannot start.

    Jobs that the scheduler examined come first, then the remaining jobs round-robin by project, then those it skips.
    """
    by_id = {job.job_id: job for job in waiting}
    examined = [
        (by_id.pop(key), obstacle) for key, obstacle in plan.obstacles.items() if key in by_id
    ]
    rest = sorted(by_id.values(), key=queue_order)
    depths: Counter[str] = Counter()
    behind = []
    for job in rest:
        if not job.awaits:
            depths[job.project] += 1
            behind.append((depths[job.project], job))
    far = Obstacle(WaitKind.FAR_BEHIND)
    return [
        *(pair for pair in examined if pair[1].kind not in _PASSED_OVER),
        *((job, far) for _, job in sorted(behind, key=lambda pair: pair[0])),
        *(pair for pair in examined if pair[1].kind in _PASSED_OVER),
        *((job, Obstacle(WaitKind.DEPENDENCY, job.spec.after or "")) for job in rest if job.awaits),
    ]


def _wait(
    job: Job, obstacle: Obstacle, state: ClusterState, plan: Schedule, holders: list[Job]
) -> QueueWaitView:
    blockers: Iterable[Job | None] = [state.jobs.get(obstacle.ahead)]
    if obstacle.kind is WaitKind.QUOTA:
        blockers = (holder for holder in holders if holder.project == job.project)
    elif obstacle.kind is WaitKind.SLOTS:
        blockers = (
            holder
            for holder in holders
            if holder.generation
            and any(rank.node in obstacle.nodes for rank in holder.generation.members)
        )
    blocking_jobs = [blocker for blocker in blockers if blocker is not None and blocker is not job]
    default_reason = _REASONS.get(obstacle.kind, job.reason)
    return QueueWaitView(
        kind=obstacle.kind,
        reason=plan.waiting.get(job.job_id, default_reason),
        blocked_by=[
            BlockerView(
                job_id=blocker.job_id,
                name=blocker.spec.name,
                project=blocker.project,
                status=blocker.status,
                slots=usage_of(blocker).slots if blocker.status in ADMITTED else 0,
            )
            for blocker in blocking_jobs[:MAX_BLOCKERS]
        ],
        blocked_by_more=max(0, len(blocking_jobs) - MAX_BLOCKERS),
        blocked_by_others=obstacle.hidden,
    )


def _shares(
    state: ClusterState, plan: Schedule, holders: list[Job], waiting: Counter[str]
) -> list[ShareView]:
    used: defaultdict[str, Usage] = defaultdict(Usage)
    for job in holders:
        used[job.project] += usage_of(job)
    has_gpus = any(host.gpus and host.gpus.gpus for host in plan.left.values())
    return [
        ShareView(
            project=name,
            weight=project.weight,
            slots=used[name].slots,
            fair_slots=float(plan.shares.get(name, 0)),
            quota_slots=project.quota.slots,
            gpus=used[name].gpus,
            fair_gpus=float(plan.gpu_shares.get(name, 0)) if has_gpus else None,
            running_jobs=used[name].running_jobs,
            waiting_jobs=waiting[name],
        )
        for name in sorted({*used, *waiting})
        if (project := state.project(name))
    ]
