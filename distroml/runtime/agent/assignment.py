"""Assigns ranks to this node's processes, from the replicated state and what runs here. Pure except
for paths.

A process outlives generations, so each new one is handed to the processes that exist: one that
already has the rank keeps it, then survivors take their old ranks, then any survivor any rank, then
spares; only what is left is forked. The order matters: a survivor has the state, a spare has
everything imported, a fork has neither. A process cannot change its GPU, so it only takes a rank that has the same.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path

from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.model import (
    ASSIGNED,
    CheckpointStatus,
    Generation,
    Job,
    JobStatus,
    Member,
    Node,
    NodeStatus,
)
from distroml.model.nodes.pools import is_drained_by_pool
from distroml.model.reports import WorkerPhase
from distroml.runtime.agent.gpu_access import GpuAccess
from distroml.runtime.agent.log_tail import log_path
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.workspace.secrets import directory_of
from distroml.spec.store_urls import LOCAL, StoreSettings

_AT_WORK = frozenset({WorkerPhase.TRAINING, WorkerPhase.FINISHING})


class SupervisorSettings(Struct, frozen=True, kw_only=True):
    """Where this node is and where its workers keep things."""

    node: str
    incarnation: int
    host: str
    data_dir: Path
    store_dir: Path
    stores: StoreSettings = StoreSettings()
    worker_threads: int = 1
    secrets_dir: Path | None = None
    script_dir: str = ""
    script_dir_set_aside: bool = False
    unrequested_gpus: str = "free"
    scripts_only: bool = False

    @property
    def secrets_root(self) -> Path:
        return self.secrets_dir or self.data_dir / "secrets"

    @property
    def log_dir(self) -> Path:
        return self.data_dir / "workers"

    @property
    def blob_dir(self) -> Path:
        return self.store_dir / "blobs"

    @property
    def runs_dir(self) -> Path:
        return self.data_dir / "runs"

    def run_dir(self, run_id: str) -> Path:
        """Where a run has its code, and its script works."""
        return self.runs_dir / run_id


class Process(Struct, frozen=True, kw_only=True):
    """One process of a run on this node."""

    worker: int
    told: int
    """Generation that it was told to join last; 0: a spare."""
    rank: int
    """Its rank there."""
    joined: int
    """Generation that it is in; behind ``told`` while a planned change lasts."""
    ranks: Mapping[int, int] = {}
    """Its rank in each of its recent generations."""
    phase: WorkerPhase
    alive: bool = True
    silent: bool = False
    """An earlier agent spawned it, and it never reported to this one which rank it has."""
    usable: bool = True
    """False once it has failed, finished or been killed: it will not join anything any more."""
    gpu: str = ""

    def fits(self, gpu: str) -> bool:
        """Whether it can have a place to which this GPU is assigned, or none."""
        return gpu in ("", self.gpu)

    def was_in(self, generation: int) -> bool:
        """Whether it has, or had, a part in a generation."""
        return generation in (self.told, self.joined) or generation in self.ranks


class Duties(Struct, frozen=True, kw_only=True):
    """What each process of one run has to do next."""

    ranks: dict[int, int | None] = {}
    """By rank of the newest generation: the process that has it, None where one is to be forked."""
    spares: tuple[int | None, ...] = ()
    """Spares: processes that wait without a rank, None for each that is to be forked."""
    spare_gpus: tuple[str, ...] = ()
    """The GPU of each of them; no entries for a job without assignments."""
    aborted: tuple[int, ...] = ()
    """Survivors of a failed generation: they are to leave its collectives, and wait."""
    retired: tuple[int, ...] = ()
    """Not needed: killed if they live, removed once they are gone."""


def duties(
    state: ClusterState, node: str, incarnation: int, processes: Mapping[str, Sequence[Process]]
) -> dict[str, Duties]:
    """What this incarnation of ``node`` has to do, by run; ``processes`` are those that it knows, by run.

    Empty until this incarnation is in the log; until then, workers left by an earlier one are left
    alone.
    """
    own = state.nodes.get(node)
    if own is None or own.incarnation != incarnation:
        return {}
    jobs = {
        job.run_id: job
        for job in state.jobs.values()
        if not job.terminal and job.generation and job.ending is None
    }
    free_slots = own.slots - state.slots_used().get(node, 0)
    if own.drained and is_drained_by_pool(state.pools, node):
        free_slots = 0  # survivors would keep the host from being replaced
    shares: dict[str, Duties] = {}
    access = GpuAccess(state, own)
    for run_id in sorted(jobs, key=lambda run_id: _keeping_order(jobs[run_id])):
        share = _share(jobs[run_id], own, processes.get(run_id, ()), free_slots, access)
        free_slots -= len(share.aborted) + len(share.spares)
        if share != Duties():
            shares[run_id] = share
    for run_id, left in processes.items():
        if run_id not in jobs:
            shares[run_id] = Duties(retired=tuple(one.worker for one in left))
    return shares


def ranks_here(state: ClusterState, node: str, incarnation: int) -> int:
    """How many ranks this incarnation of ``node`` should be running, or holds until a planned change is made."""
    return sum(1 for _ in _generations_here(state, node, incarnation))


def saves_here(state: ClusterState, node: str, incarnation: int) -> bool:
    """Whether ranks of this incarnation of ``node`` are to save their state before they end, or the node still stores their files."""
    notes = (one for job in state.jobs.values() if job.ending for one in job.unstored)
    is_storing = any(one.node == node and one.is_queued for one in notes)
    return is_storing or any(one.vacated for one in _generations_here(state, node, incarnation))


def _generations_here(state: ClusterState, node: str, incarnation: int) -> Iterator[Generation]:
    """The generation of each rank that this incarnation of ``node`` has."""
    own = state.nodes.get(node)
    if own is None or own.incarnation != incarnation:
        return
    for job in state.jobs.values():
        if job.status in ASSIGNED:
            present = [one for one in (job.generation, job.outgoing) if one is not None]
            for generation in present:
                here = [m for m in generation.members if m.node == node and own.holds(m)]
                yield from [generation] * len(here)


def next_join(job: Job, rank: int, process: Process | None = None) -> Join:
    """What a process is told to become this rank of the newest generation.

    Raises:
        ValueError: the newest generation has no such rank.
    """
    generation = job.generation
    members = generation.members if generation else ()
    member = next((one for one in members if one.rank == rank), None)
    if generation is None or member is None:
        raise ValueError(f"job '{job.job_id}' has no rank {rank}")
    outgoing = job.outgoing.number if job.outgoing else None
    trains_on = process is not None and process.joined == outgoing and process.phase in _AT_WORK
    source = job.source_of(generation)
    nodes = list(dict.fromkeys(one.node for one in members)) if job.spec.script else []
    return Join(
        generation=generation.number,
        rank=rank,
        local_rank=member.local_rank,
        world_size=len(generation.members),
        checkpoint=source if source and source.status is CheckpointStatus.COMMITTED else None,
        weights_only=generation.from_initial and job.takes_weights_only,
        resume_step=generation.resume_step,
        at_boundary=generation.planned and trains_on,
        local_world_size=sum(one.node == member.node for one in members) if nodes else 1,
        node_rank=nodes.index(member.node) if nodes else 0,
        node_count=len(nodes) or 1,
        nodes=tuple(one.node for one in members),
        owners=generation.owners,
        locations=generation.locations,
        health=generation.health,
        given_up=_why_given_up(job),
    )


def _why_given_up(job: Job) -> str:
    """Say why no script may stay for the newest generation, and where the last new process stood; empty if they may."""
    if job.last_attempt is None or not (why := job.last_attempt.given_up):
        return ""
    cause = job.incidents[-1].cause
    place = cause.stacks.place_of(cause.rank) if cause.stacks else ""
    return f"{why}; it stood at {place}" if place else why


def gpu_of_rank(job: Job, rank: int) -> str:
    """In the newest generation; empty if none is assigned."""
    return job.generation.gpu_of_rank(rank) if job.generation else ""


def worker_plan(
    job: Job, worker: int, join: Join | None, settings: SupervisorSettings, control_path: Path
) -> WorkerPlan:
    """All that a process needs to start; ``control_path`` is the agent's socket."""
    return WorkerPlan(
        job_id=job.job_id,
        run_id=job.run_id,
        worker=worker,
        node=settings.node,
        host=settings.host,
        spec=job.spec,
        store_dir=str(settings.store_dir),
        stores=settings.stores,
        control_path=str(control_path),
        log_path=str(log_path(settings.log_dir, job.run_id, worker)),
        threads=settings.worker_threads,
        join=join,
        run_dir=str(settings.run_dir(job.run_id)),
        blob_dir=str(settings.blob_dir),
        initial_store=job.initial.store if job.initial else LOCAL,
        script_dir=settings.script_dir,
        script_dir_set_aside=settings.script_dir_set_aside,
        environments_dir=str(settings.data_dir / "environments"),
        secrets_dir=str(directory_of(settings.secrets_root, job.project)),
        traceparent=span.traceparent if (span := job.span_context) else "",
        datasets=job.datasets,
        arithmetic=job.arithmetic,
    )


# --- one run ---------------------------------------------------------------------------------------------------


def _keeping_order(job: Job) -> tuple[int, int, str]:
    """The processes in order of priority, for when not all can stay."""
    return (-job.spec.priority, job.submit_index, job.run_id)


def _share(
    job: Job, own: Node, processes: Sequence[Process], free_slots: int, access: GpuAccess
) -> Duties:
    assert job.generation is not None  # only such jobs are considered
    if job.status is JobStatus.RECOVERING:
        return _between_generations(job, own, processes, free_slots, access)
    if job.status not in ASSIGNED:
        return Duties(retired=tuple(one.worker for one in processes))
    generation = job.generation
    mine = [m for m in generation.members if m.node == own.name and own.holds(m)]
    lost = {m.rank for m in mine if m.incarnation != own.incarnation}
    ranks = {
        rank: worker
        for rank, worker in _ranks(job, own, mine, processes).items()
        # Do not respawn an earlier incarnation's lost rank: its peers are not waiting for a
        # replacement.
        if worker is not None or rank not in lost
    }
    ranks |= _presumed(lost - ranks.keys(), processes)
    taken = {worker for worker in ranks.values() if worker is not None}
    left = [one for one in processes if one.worker not in taken]
    gpus = [generation.gpu_of(m) for m in generation.spares if m.node == own.name and own.holds(m)]
    gpus = [one for one in gpus if not access.is_anothers(one, job)][: max(0, free_slots)]
    spares = _spares(gpus, left)
    if _awaits_first_step(job):  # the start of another spare would compete with the recovery
        gpus = [gpu for gpu, worker in zip(gpus, spares, strict=True) if worker is not None]
        spares = tuple(worker for worker in spares if worker is not None)
    return Duties(
        ranks=ranks,
        spares=spares,
        spare_gpus=tuple(gpus) if any(gpus) else (),
        retired=tuple(
            one.worker for one in left if one.worker not in spares and not _leaves_later(job, one)
        ),
    )


def _awaits_first_step(job: Job) -> bool:
    """Whether the newest generation follows a failure, and has not completed a step yet."""
    last = job.incidents[-1] if job.incidents else None
    return (
        last is not None
        and last.next_generation == job.generation_number
        and last.first_step_at is None
    )


def _spares(gpus: Iterable[str], processes: Sequence[Process]) -> tuple[int | None, ...]:
    """The best process that waits for each place of a spare, given by its GPU."""
    waiting = [one for one in sorted(processes, key=_worth) if one.told == 0 and one.usable]
    return tuple(_take(waiting, gpu) for gpu in gpus)


def _take(processes: list[Process], gpu: str) -> int | None:
    """Remove and name the first that fits."""
    found = next((one for one in processes if one.fits(gpu)), None)
    if found is None:
        return None
    processes.remove(found)
    return found.worker


def _presumed(missing: Iterable[int], processes: Sequence[Process]) -> dict[int, int]:
    """Match unclaimed ranks to the processes that ended without identifying themselves.

    With several the match is arbitrary, but any of these exits ends the generation and is reported
    as such.
    """
    silent = sorted(one.worker for one in processes if one.silent and not one.usable)
    return dict(zip(sorted(missing), silent, strict=False))


def _between_generations(
    job: Job, own: Node, processes: Sequence[Process], free_slots: int, access: GpuAccess
) -> Duties:
    """The job is RECOVERING: processes with state stay, unless their slots or GPUs were given away.

    Dead processes are remembered, because the shards that they reported may still be committed.
    """
    staying = [
        one.worker
        for one in sorted(processes, key=lambda one: (one.told == 0, one.rank, one.worker))
        if one.usable
        and own.status is not NodeStatus.LOST
        and not job.is_to_blame(own.name, one.worker)
        and not job.has_discarded(one.told)
        and not access.is_anothers(one.gpu, job)
    ][: max(0, free_slots)]
    return Duties(
        aborted=tuple(staying),
        retired=tuple(one.worker for one in processes if one.alive and one.worker not in staying),
    )


def _ranks(
    job: Job, own: Node, mine: Sequence[Member], processes: Sequence[Process]
) -> dict[int, int | None]:
    generation = job.generation
    assert generation is not None
    number = generation.number
    ranks: dict[int, int | None] = dict.fromkeys((member.rank for member in mine), None)
    gpus = {member.rank: generation.gpu_of(member) for member in mine}
    # A dead process keeps its rank, and the one before a planned change too: the coordinator decides what follows.
    since = job.outgoing.number if job.outgoing and generation.planned else number

    def rank_of(one: Process) -> int:
        # Ignore a rank assigned by a planned change that has since been superseded.
        return one.rank if one.told == number else one.ranks.get(since, one.rank)

    for one in sorted(processes, key=lambda one: (one.told, one.usable, one.worker)):
        rank = rank_of(one)
        rejoins = rank in generation.joining and one.told < number
        # One that never said which GPU it has is presumed to have the right one.
        fits = not one.gpu or one.fits(gpus.get(rank, ""))
        if one.told >= since and rank in ranks and not rejoins and fits:
            ranks[rank] = one.worker
    able = [one for one in processes if one.usable and one.told < number]
    able = [one for one in able if not job.has_discarded(one.told)]
    if generation.planned and job.outgoing:
        # Moving: their old rank is beyond the new size. New: spawned for this change, or spares.
        size = len(generation.members)
        moving = [one for one in able if one.was_in(since) and rank_of(one) >= size]
        new = [one for one in able if one.told == 0 or (one.told > since and not one.was_in(since))]
        staying = {rank: one for rank, one in ranks.items() if rank not in generation.joining}
        joining = {rank: one for rank, one in ranks.items() if rank in generation.joining}
        return _filled(staying, moving, gpus) | _filled(joining, new, gpus)
    return _filled(ranks, [one for one in able if not job.is_to_blame(own.name, one.worker)], gpus)


def _filled(
    ranks: Mapping[int, int | None], able: Sequence[Process], gpus: Mapping[int, str]
) -> dict[int, int | None]:
    """Give each unclaimed rank to the best eligible process."""
    filled = dict(ranks)
    left = {one.worker: one for one in able if one.worker not in ranks.values()}
    for one in sorted(left.values(), key=lambda one: (-one.told, one.worker)):
        is_open = one.rank in filled and filled[one.rank] is None
        if one.told > 0 and is_open and one.fits(gpus[one.rank]):
            filled[one.rank] = one.worker
            del left[one.worker]
    others = sorted(left.values(), key=_worth)
    for rank in sorted(rank for rank, worker in filled.items() if worker is None):
        filled[rank] = _take(others, gpus[rank])
    return filled


def _worth(process: Process) -> tuple[bool, bool, int, int]:
    """Order of preference for a rank: survivors first, by former rank; then spares, prepared ones first."""
    spare = process.told == 0
    unprepared = spare and process.phase is not WorkerPhase.SPARE
    return (spare, unprepared, process.rank, process.worker)


def _leaves_later(job: Job, process: Process) -> bool:
    """Whether a process without a rank in a planned generation has, or had, its part in the outgoing one.

    It trains until all leave after the same step, and is kept until the others train again: it has the state.
    """
    return job.outgoing is not None and process.was_in(job.outgoing.number)
