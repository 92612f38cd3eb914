"""What occupies slots: the ranks that the log has assigned, and processes besides these. Pure; used by ``node_survey``."""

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
    """What the log has given to ``jobs``."""

    jobs: Mapping[str, Job] = {}
    used: Mapping[str, int] = {}
    """See ``ClusterState.slots_used``."""
    places: Mapping[str, Set[tuple[str, int]]] = {}
    """See ``assigned_places``."""
    gpu_ranks: Mapping[str, Sequence[Rank]] = {}
    """See ``ranks_by_node``."""
    released: Mapping[str, dict[str, int]] = {}
    """By node: the jobs that have released their slots there, each with the log index at which it did."""


class Changed(Struct, frozen=True):
    """The jobs that differ between two ``Assignments``, and the nodes on which they have or had ranks."""

    job_ids: Set[str] = frozenset()
    nodes: Set[str] = frozenset()


def assignments_of(state: ClusterState, before: Assignments) -> tuple[Assignments, Changed]:
    """Those of ``state``. Of ``before``, which may be of any state, all is kept that concerns the same jobs."""
    jobs, former = state.jobs, before.jobs
    if jobs is former:
        return before, Changed()
    new = [job for job_id, job in jobs.items() if job is not former.get(job_id)]
    old = [job for job_id, job in former.items() if job is not jobs.get(job_id)]
    job_ids = {job.job_id for job in (*new, *old)}
    nodes = {node for job in (*new, *old) for node in _nodes_of(job)}
    gpu_ranks, released = dict(before.gpu_ranks), dict(before.released)
    for node in nodes:  # each gets a table of its own, which may then be changed in place
        if ranks := [one for one in gpu_ranks.pop(node, ()) if one[0].job_id not in job_ids]:
            gpu_ranks[node] = ranks
        if left := {one: at for one, at in released.pop(node, {}).items() if one not in job_ids}:
            released[node] = left
    for node, ranks in ranks_by_node(new).items():
        gpu_ranks[node] = [*gpu_ranks.get(node, ()), *ranks]
    for job in (one for one in new if one.status not in ADMITTED):
        at = job.release.index if job.release and job.admitted_at is None else job.change_index
        for node in _nodes_of(job):
            released.setdefault(node, {})[job.job_id] = at
    places = {job_id: one for job_id, one in before.places.items() if job_id not in job_ids}
    found = Assignments(
        jobs=jobs,
        used=state.slots_used() if nodes else before.used,
        places=places | assigned_places(new),
        gpu_ranks=gpu_ranks,
        released=released,
    )
    return found, Changed(job_ids, nodes)


def _nodes_of(job: Job) -> set[str]:
    generations = filter(None, (job.generation, job.outgoing))
    return {member.node for generation in generations for member in generation.members}


def assigned_places(jobs: Iterable[Job]) -> dict[str, frozenset[tuple[str, int]]]:
    """Node and rank of each member of current generations, by job."""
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
    """Processes alive on the node that hold their slots until they end, whatever the log says.

    Ranks of current generations are counted by the assignment (``ClusterState.slots_used``) whether their process
    exists or not; survivors and spares give way where slots are needed.

    Args:
        places: see ``assigned_places``.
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
    """Whether a worker's process still exists, or is about to, as its agent saw it."""
    if fact.exit_code is not None or fact.phase is WorkerPhase.EXITED:
        return False
    never_spawned = fact.pid is None and fact.phase is WorkerPhase.FAILED
    return not never_spawned


def may_go_on(fact: WorkerFact, node: str, job: Job) -> bool:
    """Whether a process on ``node`` can be a rank of the job's next generation: it is alive and did
    not cause a failure."""
    sound = is_alive(fact) and fact.failure is None and fact.outcome is None
    sound = sound and not job.has_discarded(fact.generation)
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
        return (
            fact.generation == job.generation.number
            or (job.outgoing is not None and fact.generation == job.outgoing.number)
            # A survivor already counts as its next rank, even before its agent has notified it.
            or may_go_on(fact, report.node, job)
        )
    return False
