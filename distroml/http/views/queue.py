"""The queue as the scheduler sees it. Pure; state and schedule hold only what the caller may read."""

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
    job_id: str
    name: str
    project: str
    status: JobStatus
    slots: Annotated[int, Meta(description="that it holds now")]


class QueueWaitView(Struct, frozen=True, kw_only=True):
    """Why a job does not run yet."""

    kind: WaitKind
    reason: str
    blocked_by: Annotated[
        list[BlockerView],
        Meta(
            description=f"the job that goes first, or the {MAX_BLOCKERS} largest of those that hold what it needs"
        ),
    ]
    blocked_by_more: Annotated[int, Meta(description="further jobs that you may read")]
    blocked_by_others: Annotated[
        bool, Meta(description="also by a job of a project that you may not read")
    ]


class QueuedJobView(Struct, frozen=True, kw_only=True):
    job_id: str
    name: str
    project: str
    status: JobStatus
    priority: int
    position: Annotated[
        int | None,
        Meta(description="from 1, among the jobs that you may read; null if it is passed over"),
    ]
    project_position: Annotated[int | None, Meta(description="the same within its project")]
    workers: int
    min_workers: int
    gpus: Annotated[bool, Meta(description="whether each worker takes a GPU")]
    created_at: Timestamp
    wait: QueueWaitView
    blocks: Annotated[int, Meta(description="jobs that you may read and that wait behind it")]


class ShareView(Struct, frozen=True, kw_only=True):
    """A project with jobs that run or wait."""

    project: str
    weight: float
    slots: Annotated[int, Meta(description="in use")]
    fair_slots: Annotated[
        float, Meta(description="its part by weight; what a project cannot use goes to the others")
    ]
    quota_slots: int | None
    gpus: Annotated[int, Meta(description="in use")]
    fair_gpus: Annotated[float | None, Meta(description="null where no GPUs are known")]
    running_jobs: int
    waiting_jobs: int


class QueueView(Struct, frozen=True, kw_only=True):
    """The order holds for this moment: each start of a job can give another project the turn."""

    jobs: list[QueuedJobView]
    total: Annotated[int, Meta(description="on all pages")]
    slots: Annotated[int, Meta(description="of all nodes that take work")]
    shares: list[ShareView]


def queue_view(
    state: ClusterState, plan: Schedule, project: str | None, offset: int, limit: int
) -> QueueView:
    """One page of the jobs that wait, of one project or all."""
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
    """Those that the scheduler has looked at, then the rest of each line in turns, then those that it passes over."""
    by_id = {job.job_id: job for job in waiting}
    seen = [(by_id.pop(key), one) for key, one in plan.obstacles.items() if key in by_id]
    rest = sorted(by_id.values(), key=queue_order)
    depths: Counter[str] = Counter()
    behind = []
    for job in rest:
        if not job.awaits:
            depths[job.project] += 1
            behind.append((depths[job.project], job))
    far = Obstacle(WaitKind.FAR_BEHIND)
    return [
        *(one for one in seen if one[1].kind not in _PASSED_OVER),
        *((job, far) for _, job in sorted(behind, key=lambda one: one[0])),
        *(one for one in seen if one[1].kind in _PASSED_OVER),
        *((job, Obstacle(WaitKind.DEPENDENCY, job.spec.after or "")) for job in rest if job.awaits),
    ]


def _wait(
    job: Job, obstacle: Obstacle, state: ClusterState, plan: Schedule, holders: list[Job]
) -> QueueWaitView:
    blockers: Iterable[Job | None] = [state.jobs.get(obstacle.ahead)]
    if obstacle.kind is WaitKind.QUOTA:
        blockers = (one for one in holders if one.project == job.project)
    elif obstacle.kind is WaitKind.SLOTS:
        blockers = (
            one
            for one in holders
            if one.generation
            and any(rank.node in obstacle.nodes for rank in one.generation.members)
        )
    found = [one for one in blockers if one is not None and one is not job]
    usual = _REASONS.get(obstacle.kind, job.reason)
    return QueueWaitView(
        kind=obstacle.kind,
        reason=plan.waiting.get(job.job_id, usual),
        blocked_by=[
            BlockerView(
                job_id=one.job_id,
                name=one.spec.name,
                project=one.project,
                status=one.status,
                slots=usage_of(one).slots if one.status in ADMITTED else 0,
            )
            for one in found[:MAX_BLOCKERS]
        ],
        blocked_by_more=max(0, len(found) - MAX_BLOCKERS),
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
