"""Which processes occupy slots besides the ranks that the log has assigned. Pure; used by ``node_survey``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set

from distroml.model import ASSIGNED, Job, JobStatus
from distroml.model.nodes.gpus import Gpu
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.coordinator.gpu_allocation.occupancy import (
    Rank,
    as_confirmed,
    gives_way,
    pool_of,
)
from distroml.runtime.coordinator.gpu_allocation.pools import GpuPool


def assigned_places(jobs: Iterable[Job]) -> dict[str, frozenset[tuple[str, int]]]:
    """Node and rank of each member of current generations, by job; looked up once per worker in a turn."""
    return {
        job.job_id: frozenset(
            (member.node, member.rank)
            for generation in (job.generation, job.outgoing)
            if generation is not None
            for member in generation.members
        )
        for job in jobs
        if job.status in ASSIGNED and job.generation is not None
    }


def may_have_leftovers(
    reports: Mapping[str, NodeReport],
    jobs: Mapping[str, Job],
    used: Mapping[str, int],
    settled: Set[str],
) -> set[str]:
    """All nodes but those that have only ``settled`` jobs, and exactly as many workers as these have ranks there."""
    others = (job for job_id, job in jobs.items() if job_id not in settled)
    changing = {
        member.node
        for job in others
        for generation in filter(None, (job.generation, job.outgoing))
        for member in generation.members
    }
    return {
        name
        for name, report in reports.items()
        if name in changing or len(report.workers) != used.get(name, 0)
    }


def leftover_workers(
    report: NodeReport, jobs: Mapping[str, Job], places: Mapping[str, Set[tuple[str, int]]]
) -> int:
    """Processes alive on the node that hold their slots until they end, whatever the log says.

    Ranks of current generations are counted by the assignment (``ClusterState.slots_used``) whether their process
    exists or not; survivors and spares give way where slots are needed.

    Args:
        places: see ``assigned_places``.
    """
    return sum(
        1
        for fact in report.workers
        if is_alive(fact) and not _belongs(fact, report, jobs.get(fact.job_id), places)
    )


def gpu_pool(
    gpus: tuple[Gpu, ...] | None,
    ranks: Sequence[Rank],
    report: NodeReport,
    jobs: Mapping[str, Job],
    places: Mapping[str, Set[tuple[str, int]]],
) -> GpuPool | None:
    """A node's GPUs; like a slot, one is not free while a process that had it is still ending."""
    if not gpus:
        return None if gpus is None else GpuPool()
    holding: list[WorkerFact] = []
    waiting: list[WorkerFact] = []
    for fact in filter(is_alive, report.workers):
        stays = _belongs(fact, report, jobs.get(fact.job_id), places)
        (waiting if stays and gives_way(fact, jobs) else holding).append(fact)
    return as_confirmed(pool_of(gpus, ranks, holding, waiting), report)


def possible_workers(
    report: NodeReport, released: Mapping[str, int], jobs: Mapping[str, Job]
) -> int:
    """Processes that the node may have spawned since it reported, for jobs that have released their slots.

    ``released`` records at which log index each of them did. An agent that had not learned of it may have gone ahead
    with a start that it knew of, unseen by us.
    """
    listed = {(fact.run_id, fact.generation, fact.rank) for fact in report.workers}
    unaware = [jobs[job_id] for job_id, at in released.items() if report.applied_index < at]
    return sum(
        1
        for job in unaware
        if job.generation is not None
        for member in job.generation.members
        if (member.node, member.incarnation) == (report.node, report.incarnation)
        and (job.run_id, job.generation.number, member.rank) not in listed
    )


def is_alive(fact: WorkerFact) -> bool:
    """Whether a worker's process still exists, or is about to, as its agent saw it."""
    if fact.exit_code is not None or fact.phase is WorkerPhase.EXITED:
        return False
    never_spawned = fact.pid is None and fact.phase is WorkerPhase.FAILED
    return not never_spawned


def may_go_on(fact: WorkerFact, node: str, job: Job) -> bool:
    """Whether a process on ``node`` can be a rank of the job's next generation: it is alive and did
    not cause a failure."""
    sound = is_alive(fact) and fact.failure is None and fact.outcome is None
    return sound and fact.run_id == job.run_id and not job.is_to_blame(node, fact.worker)


def _belongs(
    fact: WorkerFact,
    report: NodeReport,
    job: Job | None,
    places: Mapping[str, Set[tuple[str, int]]],
) -> bool:
    """Whether a process needs no slot of its own: it is counted already, or gives way by itself."""
    if job is None or job.run_id != fact.run_id or job.generation is None:
        return False
    if fact.generation == 0 and not job.terminal:
        return True
    if job.status is JobStatus.RECOVERING:
        return may_go_on(fact, report.node, job)
    if job.status not in ASSIGNED:
        return False
    if (report.node, fact.rank) in places.get(job.job_id, ()):
        numbers = {one.number for one in (job.generation, job.outgoing) if one is not None}
        # A survivor already counts as its next rank, even before its agent has notified it.
        return fact.generation in numbers or may_go_on(fact, report.node, job)
    return False
