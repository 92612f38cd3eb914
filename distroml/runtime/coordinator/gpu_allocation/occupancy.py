"""Which GPUs of a node are taken: by the log's assignments, by processes that have yet to end, and by jobs that choose their own."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from distroml.model import ASSIGNED, Generation, Job, JobStatus, Member
from distroml.model.nodes.gpus import Gpu
from distroml.model.reports import WorkerFact
from distroml.runtime.coordinator.gpu_allocation.pools import GpuPool
from distroml.spec.gpus import VISIBLE_GPUS

Rank = tuple[Job, Generation, Member]


def ranks_by_node(jobs: Iterable[Job]) -> dict[str, list[Rank]]:
    """The ranks that may use GPUs. One of an outgoing generation has its GPU until the planned change is made."""
    found: defaultdict[str, list[Rank]] = defaultdict(list)
    for job in jobs:
        if job.status in ASSIGNED and (job.spec.backend == "nccl" or job.spec.names_gpus):
            for generation in filter(None, (job.generation, job.outgoing)):
                for member in generation.members:
                    found[member.node].append((job, generation, member))
    return found


def pool_of(
    gpus: tuple[Gpu, ...],
    ranks: Sequence[Rank],
    alive: Sequence[WorkerFact],
    waiting: Iterable[WorkerFact],
) -> GpuPool:
    """A node's pool, from its ``ranks`` and its processes: those that keep their GPUs until they end, and the others."""
    holders = {(fact.run_id, fact.rank) for fact in alive if fact.gpu}
    busy = {fact.gpu for fact in alive if fact.gpu}
    claiming = set()
    for job, generation, member in ranks:
        if uuid := generation.gpu_of(member):
            busy.add(uuid)
        elif job.spec.script is not None:
            busy.update(_of_script(job, member, gpus))
        elif job.spec.backend == "nccl" and (job.run_id, member.rank) not in holders:
            claiming.add((job.run_id, member.rank))
    # Adapters without assignments claim the first that they find unlocked, and report it with their first step.
    busy.update([one.uuid for one in gpus if one.uuid not in busy][: len(claiming)])
    reserved = frozenset(fact.gpu for fact in waiting if fact.gpu)
    return GpuPool(gpus=gpus, busy=frozenset(busy), reserved=reserved)


def gives_way(fact: WorkerFact, jobs: Mapping[str, Job]) -> bool:
    """Whether a process that is to stay is a spare or a survivor, which its agent ends if another job gets its GPU."""
    return fact.generation == 0 or jobs[fact.job_id].status is JobStatus.RECOVERING


def _of_script(job: Job, member: Member, gpus: Sequence[Gpu]) -> list[str]:
    """Those that it names, by index or the beginning of a UUID. Otherwise it sees all, and takes that of its local rank."""
    if not job.spec.names_gpus:
        return [one.uuid for one in gpus[member.local_rank : member.local_rank + 1]]
    names = [one.strip() for one in str(job.spec.env.get(VISIBLE_GPUS, "")).split(",")]
    prefixes = tuple(name for name in names if name.startswith(("GPU-", "MIG-")))
    return [
        one.uuid for one in gpus if str(one.device.index) in names or one.uuid.startswith(prefixes)
    ]
