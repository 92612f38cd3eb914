"""A node's occupied GPUs: assigned in the log, held by live processes, or chosen by jobs."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from distroml.consensus.accounting.usage import takes_gpus
from distroml.model import ASSIGNED, Generation, Job, JobStatus, Member
from distroml.model.nodes.gpus import Gpu
from distroml.model.reports import NodeReport, WorkerFact
from distroml.runtime.coordinator.gpu_allocation.pools import GpuPool, named, names_of

Rank = tuple[Job, Generation, Member]


def ranks_by_node(jobs: Iterable[Job]) -> dict[str, list[Rank]]:
    """Group the ranks that may use GPUs by node, including ranks of outgoing generations."""
    ranks: defaultdict[str, list[Rank]] = defaultdict(list)
    for job in jobs:
        if job.status in ASSIGNED and takes_gpus(job.spec):
            for generation in filter(None, (job.generation, job.outgoing)):
                for member in generation.members:
                    ranks[member.node].append((job, generation, member))
    return ranks


def pool_of(
    gpus: tuple[Gpu, ...],
    ranks: Sequence[Rank],
    alive: Sequence[WorkerFact],
    waiting: Iterable[WorkerFact],
) -> GpuPool:
    """Compute which of a node's GPUs are busy and which are reserved.

    Args:
        ranks: the ranks assigned to the node.
        alive: processes that hold their GPUs until they exit.
        waiting: spares and survivors, which yield their GPUs to other jobs if necessary.
    """
    holders = {(fact.run_id, fact.rank) for fact in alive if fact.gpu}
    busy = {fact.gpu for fact in alive if fact.gpu}
    claiming = set()
    for job, generation, member in ranks:
        if uuid := generation.gpu_of(member):
            busy.add(uuid)
        elif (job.run_id, member.rank) in holders:
            continue
        elif job.spec.names_gpus:
            busy.update(named(gpus, names_of(job)))
        elif job.spec.script is not None:
            # A script sees all GPUs and is assumed to use its local rank's.
            busy.update(gpu.uuid for gpu in gpus[member.local_rank : member.local_rank + 1])
        else:
            claiming.add((job.run_id, member.rank))
    # An adapter's worker without an assigned GPU claims the first unlocked one, and reports it with its first step.
    busy.update([gpu.uuid for gpu in gpus if gpu.uuid not in busy][: len(claiming)])
    reserved = frozenset(fact.gpu for fact in waiting if fact.gpu)
    return GpuPool(gpus=gpus, busy=frozenset(busy), reserved=reserved)


def as_confirmed(pool: GpuPool, report: NodeReport) -> GpuPool:
    """Return the pool with the GPUs that ``report`` does not confirm marked as missing.

    Reserved GPUs are exempt, since survivors and spares have already opened them.
    """
    gpus = (
        gpu
        if gpu.uuid in pool.reserved or _confirms(report, gpu.uuid)
        else replace(gpu, missing=True)
        for gpu in pool.gpus
    )
    return replace(pool, gpus=tuple(gpus), breaks_nccl=breaks_nccl(report))


def breaks_nccl(report: NodeReport | None) -> bool:
    """Return whether a node reports that new processes there cannot initialize NCCL."""
    return report is not None and report.gpus is not None and report.gpus.breaks_nccl


def confirm_the_same(gpus: Iterable[Gpu], first: NodeReport, second: NodeReport) -> bool:
    """Return whether two reports agree on which GPUs are present and on whether NCCL works."""
    if breaks_nccl(first) != breaks_nccl(second):
        return False
    return all(_confirms(first, gpu.uuid) == _confirms(second, gpu.uuid) for gpu in gpus)


def _confirms(report: NodeReport, uuid: str) -> bool:
    """Return whether a report confirms that a GPU is present.

    A restarted node, such as a pod, may have different GPUs. If ``nvidia-smi`` fails without hanging, the GPU counts as
    present because CUDA may still work.
    """
    readings = report.gpus
    if readings is None:
        return report.ready
    if (sample := readings.sample(uuid)) is not None:
        return not sample.lost
    return bool(readings.problem) and not readings.hangs


def gives_way(fact: WorkerFact, jobs: Mapping[str, Job]) -> bool:
    """Return whether a process is a spare or survivor, which is killed if its GPU is reassigned."""
    return fact.generation == 0 or jobs[fact.job_id].status is JobStatus.RECOVERING
