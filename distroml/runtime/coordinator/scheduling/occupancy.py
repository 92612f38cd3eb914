"""Slot occupancy from assigned ranks and leftover processes. Pure; used by ``node_survey``."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set

from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.model import ADMITTED, ASSIGNED, Job, JobStatus
from distroml.model.nodes.gpus import Gpu
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.runtime.coordinator.gpu_allocation.occupancy import (
    Rank,
    as_confirmed,
    gives_way,
    pool_of,
    ranks_by_node,
)
from distroml.runtime.coordinator.gpu_allocation.pools import GpuPool


class Assignments(Struct, frozen=True, kw_only=True):
    """Indexes of the slots and GPUs that the log has assigned to ``jobs``."""

    jobs: Mapping[str, Job] = {}
    used: Mapping[str, int] = {}
    """The number of assigned slots on each node."""
    places: Mapping[str, Set[tuple[str, int]]] = {}
    """The (node, rank) pairs of each job's current generations."""
    gpu_ranks: Mapping[str, Sequence[Rank]] = {}
    """The ranks that may use GPUs, by node."""
    released: Mapping[str, dict[str, int]] = {}
    """The log index at which each job released its slots, by node and job id."""


class Changed(Struct, frozen=True):
    """The jobs that differ between two ``Assignments``, and the nodes on which they have or had ranks."""

    job_ids: Set[str] = frozenset()
    nodes: Set[str] = frozenset()


def assignments_of(state: ClusterState, before: Assignments) -> tuple[Assignments, Changed]:
    """Return the assignments of ``state`` and what changed, reusing unchanged jobs from ``before``.

    ``before`` may come from any state.
    """
    jobs, former = state.jobs, before.jobs
    if jobs is former:
        return before, Changed()
    new = [job for job_id, job in jobs.items() if job is not former.get(job_id)]
    old = [job for job_id, job in former.items() if job is not jobs.get(job_id)]
    job_ids = {job.job_id for job in (*new, *old)}
    nodes = {node for job in (*new, *old) for node in _nodes_of(job)}
    gpu_ranks, released = dict(before.gpu_ranks), dict(before.released)
    for node in nodes:  # copy these nodes' entries, so that updating them leaves ``before`` intact
        if ranks := [rank for rank in gpu_ranks.pop(node, ()) if rank[0].job_id not in job_ids]:
            gpu_ranks[node] = ranks
        if left := {
            job_id: at for job_id, at in released.pop(node, {}).items() if job_id not in job_ids
        }:
            released[node] = left
    for node, ranks in ranks_by_node(new).items():
        gpu_ranks[node] = [*gpu_ranks.get(node, ()), *ranks]
    for job in (job for job in new if job.status not in ADMITTED):
        at = job.release.index if job.release and job.admitted_at is None else job.change_index
        for node in _nodes_of(job):
            released.setdefault(node, {})[job.job_id] = at
    places = {job_id: pairs for job_id, pairs in before.places.items() if job_id not in job_ids}
    assignments = Assignments(
        jobs=jobs,
        used=state.slots_used() if nodes else before.used,
        places=places | assigned_places(new),
        gpu_ranks=gpu_ranks,
        released=released,
    )
    return assignments, Changed(job_ids, nodes)


def _nodes_of(job: Job) -> set[str]:
    generations = filter(None, (job.generation, job.outgoing))
    return {member.node for generation in generations for member in generation.members}


def assigned_places(jobs: Iterable[Job]) -> dict[str, frozenset[tuple[str, int]]]:
    """Return the (node, rank) pairs of each job's current generations."""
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


def leftover_workers(
    report: NodeReport, jobs: Mapping[str, Job], places: Mapping[str, Set[tuple[str, int]]]
) -> int:
    """Count a node's live processes that occupy slots without being assigned any.

    Ranks of current generations are excluded, since ``ClusterState.slots_used`` counts them whether their process
    exists or not. So are survivors and spares, which yield their slots when needed.

    Args:
        places: the assigned (node, rank) pairs of each job; see ``assigned_places``.
    """
    return sum(
        is_alive(fact)
        for fact in report.workers
        if not _belongs(fact, report, jobs.get(fact.job_id), places)
    )


def gpu_pool(
    gpus: tuple[Gpu, ...] | None,
    ranks: Sequence[Rank],
    report: NodeReport,
    jobs: Mapping[str, Job],
    places: Mapping[str, Set[tuple[str, int]]],
) -> GpuPool | None:
    """Return a node's GPU occupancy, or None if unknown. An exiting process's GPU is still busy."""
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
    """Count unreported workers that a node may have spawned for jobs that have released their slots.

    ``released`` has the log index of each release. An agent that has not applied it yet may still start the job's
    workers.
    """
    unaware = [jobs[job_id] for job_id, at in released.items() if report.applied_index < at]
    if not unaware:
        return 0
    listed = {(fact.run_id, fact.generation, fact.rank) for fact in report.workers}
    return sum(
        1
        for job in unaware
        if job.generation is not None
        for member in job.generation.members
        if (member.node, member.incarnation) == (report.node, report.incarnation)
        and (job.run_id, job.generation.number, member.rank) not in listed
    )


def is_alive(fact: WorkerFact) -> bool:
    """Return whether a worker's process exists or is being spawned, according to its agent."""
    if fact.exit_code is not None or fact.phase is WorkerPhase.EXITED:
        return False
    never_spawned = fact.pid is None and fact.phase is WorkerPhase.FAILED
    return not never_spawned


def can_rejoin(fact: WorkerFact, node: str, job: Job) -> bool:
    """Return whether a process can join the job's next generation: it is alive and not at fault."""
    is_healthy = is_alive(fact) and fact.failure is None and fact.outcome is None
    is_healthy = is_healthy and not job.has_discarded(fact.generation)
    return is_healthy and fact.run_id == job.run_id and not job.is_culprit(node, fact.worker)


def _belongs(
    fact: WorkerFact,
    report: NodeReport,
    job: Job | None,
    places: Mapping[str, Set[tuple[str, int]]],
) -> bool:
    """Return whether a process needs no extra slot, because it is already counted or will yield."""
    if job is None or job.run_id != fact.run_id or job.generation is None:
        return False
    if fact.generation == 0 and not job.terminal:
        return True
    if job.status is JobStatus.RECOVERING:
        return can_rejoin(fact, report.node, job)
    if job.status not in ASSIGNED:
        return False
    if (report.node, fact.rank) in places.get(job.job_id, ()):
        return (
            fact.generation == job.generation.number
            or (job.outgoing is not None and fact.generation == job.outgoing.number)
            # A survivor already counts as its next rank, even before its agent has notified it.
            or can_rejoin(fact, report.node, job)
        )
    return False
