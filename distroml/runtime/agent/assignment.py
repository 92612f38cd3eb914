"""Assignment of ranks to this node's processes. Pure except for building paths.

Processes outlive generations, so a new generation reuses them. A process that already has a rank retains it. Then
survivors take their old ranks, other survivors take any rank, and spares take the rest; only the remaining ranks need a
fork. The order matters: a survivor has the training state, a spare has finished its imports, and a new process has
neither. A process cannot change its GPU, so it only takes a rank assigned to that GPU.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import ClassVar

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
from distroml.model.layout import obstacles
from distroml.model.nodes.pools import is_drained_by_pool
from distroml.model.reports import WorkerPhase
from distroml.runtime.agent.gpu_access import GpuAccess
from distroml.runtime.agent.log_tail import log_path
from distroml.runtime.control.messages import Join, WorkerPlan
from distroml.runtime.workspace.secrets import directory_of
from distroml.spec.store_urls import LOCAL, StoreSettings

_AT_WORK = frozenset({WorkerPhase.TRAINING, WorkerPhase.FINISHING})


class SupervisorSettings(Struct, frozen=True, kw_only=True):
    """This node's identity, its directories, and the settings that it passes to workers."""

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
        """Return the directory that holds a run's code and its script's working directory."""
        return self.runs_dir / run_id


class Process(Struct, frozen=True, kw_only=True):
    """One process of a run on this node."""

    worker: int
    told: int
    """The generation that the process was last instructed to join; 0 for a spare."""
    rank: int
    """The process's rank in generation ``told``, or the first that it ``rehearses``."""
    rehearses: tuple[int, ...] = ()
    """The ranks for whose places a script's spare prepares."""
    joined: int
    """The generation that the process is in, which lags behind ``told`` during a planned change."""
    ranks: Mapping[int, int] = {}
    """The process's rank in each of its recent generations."""
    phase: WorkerPhase
    alive: bool = True
    silent: bool = False
    """Whether the process was adopted from a previous agent and has not reported its rank since."""
    usable: bool = True
    """Whether the process can still join a generation: it has not failed, finished or been killed."""
    gpu: str = ""

    def fits(self, gpu: str) -> bool:
        """Return whether the process can take a slot with this GPU; an empty ``gpu`` fits any process."""
        return gpu in ("", self.gpu)

    def was_in(self, generation: int) -> bool:
        """Return whether the process is, or recently was, assigned to a generation."""
        return generation in (self.told, self.joined) or generation in self.ranks


class Duties(Struct, frozen=True, kw_only=True):
    """The desired role of each local process of one run."""

    ranks: dict[int, int | None] = {}
    """The worker for each local rank of the newest generation; None where one must be forked."""
    spares: tuple[int | None, ...] = ()
    """The workers that wait without a rank; None for each spare that must be forked."""
    spare_gpus: tuple[str, ...] = ()
    """The GPU of each spare; empty for a job without assigned GPUs."""
    aborted: tuple[int, ...] = ()
    """Survivors of a failed generation, which must abort its collectives and wait."""
    retired: tuple[int, ...] = ()
    """Workers that are no longer needed. They are killed, and forgotten after they exit."""


class _Seating:
    """The members of a generation by rank and by node."""

    _last: ClassVar[_Seating | None] = None

    def __init__(self, members: tuple[Member, ...]) -> None:
        self._members = members
        self.by_rank = {member.rank: member for member in members}
        self.nodes = tuple(member.node for member in members)
        self.counts = Counter(self.nodes)
        """The number of ranks on each node, in the order of their ranks."""

    @classmethod
    def of(cls, members: tuple[Member, ...]) -> _Seating:
        """Return the seating of ``members``. The last one is kept, since each local rank asks in each pass."""
        if cls._last is None or cls._last._members is not members:
            cls._last = cls(members)
        return cls._last


def duties(
    state: ClusterState, node: str, incarnation: int, processes: Mapping[str, Sequence[Process]]
) -> dict[str, Duties]:
    """Return the desired roles of this node's processes, keyed by run id like ``processes``.

    The result is empty until this incarnation is registered, so workers adopted from a previous incarnation are left
    alone until then.
    """
    local_node = state.nodes.get(node)
    if local_node is None or local_node.incarnation != incarnation:
        return {}
    jobs = {
        job.run_id: job
        for job in state.jobs.values()
        if not job.terminal and job.generation and job.ending is None
    }
    free_slots = local_node.slots - state.slots_used().get(node, 0)
    if local_node.drained and is_drained_by_pool(state.pools, node):
        free_slots = 0  # survivors would keep the host from being replaced
    shares: dict[str, Duties] = {}
    access = GpuAccess(state, local_node)
    for run_id in sorted(jobs, key=lambda run_id: _keeping_order(jobs[run_id])):
        share = _share(jobs[run_id], local_node, processes.get(run_id, ()), free_slots, access)
        free_slots -= len(share.aborted) + len(share.spares)
        if share != Duties():
            shares[run_id] = share
    for run_id, leftovers in processes.items():
        if run_id not in jobs:
            shares[run_id] = Duties(retired=tuple(process.worker for process in leftovers))
    return shares


def ranks_here(state: ClusterState, node: str, incarnation: int) -> int:
    """Count the ranks assigned to this incarnation of ``node``, including outgoing generations."""
    return sum(1 for _ in _generations_here(state, node, incarnation))


def saves_here(state: ClusterState, node: str, incarnation: int) -> bool:
    """Return whether this node has ranks that must save and leave their generation, or job files to store."""
    notes = (note for job in state.jobs.values() if job.ending for note in job.unstored)
    is_storing = any(note.node == node and note.is_queued for note in notes)
    return is_storing or any(
        generation.vacated for generation in _generations_here(state, node, incarnation)
    )


def _generations_here(state: ClusterState, node: str, incarnation: int) -> Iterator[Generation]:
    """Yield the generation of each rank assigned to this incarnation of ``node``."""
    local_node = state.nodes.get(node)
    if local_node is None or local_node.incarnation != incarnation:
        return
    for job in state.jobs.values():
        if job.status in ASSIGNED:
            present = [
                generation
                for generation in (job.generation, job.outgoing)
                if generation is not None
            ]
            for generation in present:
                here = [m for m in generation.members if m.node == node and local_node.holds(m)]
                yield from [generation] * len(here)


def next_join(job: Job, rank: int, process: Process | None = None) -> Join:
    """Build the ``Join`` message that assigns a process this rank of the newest generation.

    Raises:
        ValueError: the newest generation has no such rank.
    """
    generation = job.generation
    members = generation.members if generation else ()
    seating = _Seating.of(members)
    member = seating.by_rank.get(rank)
    if generation is None or member is None:
        raise ValueError(f"job '{job.job_id}' has no rank {rank}")
    outgoing = job.outgoing.number if job.outgoing else None
    trains_on = process is not None and process.joined == outgoing and process.phase in _AT_WORK
    source = job.source_of(generation)
    nodes = list(seating.counts) if job.spec.script else []
    return Join(
        generation=generation.number,
        rank=rank,
        local_rank=member.local_rank,
        world_size=len(generation.members),
        checkpoint=source if source and source.status is CheckpointStatus.COMMITTED else None,
        weights_only=generation.from_initial and job.takes_weights_only,
        resume_step=generation.resume_step,
        at_boundary=generation.planned and trains_on,
        local_world_size=seating.counts[member.node] if nodes else 1,
        node_rank=nodes.index(member.node) if nodes else 0,
        node_count=len(nodes) or 1,
        nodes=seating.nodes,
        owners=generation.owners,
        locations=generation.locations,
        health=generation.health,
        given_up=_why_given_up(job),
        obstacle=_obstacle_of(job),
    )


def _obstacle_of(job: Job) -> str:
    attempt = job.last_attempt
    return "" if attempt is None else attempt.obstacle or obstacles.code_in(attempt.given_up)


def _why_given_up(job: Job) -> str:
    """Explain why recovery in place was abandoned; return an empty string if it was not.

    The explanation includes the code location that the last new process had reached, if known.
    """
    if job.last_attempt is None or not (why := job.last_attempt.given_up):
        return ""
    cause = job.incidents[-1].cause
    place = cause.stacks.place_of(cause.rank) if cause.stacks else ""
    return f"{why}; it stood at {place}" if place else why


def gpu_of_rank(job: Job, rank: int) -> str:
    """Return a rank's GPU in the newest generation, or an empty string if none is assigned."""
    return job.generation.gpu_of_rank(rank) if job.generation else ""


def worker_plan(
    job: Job, worker: int, join: Join | None, settings: SupervisorSettings, control_path: Path
) -> WorkerPlan:
    """Build the startup plan of a worker process; ``control_path`` is the agent's socket."""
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
    """Return the sort key that decides whose idle processes stay when slots are scarce."""
    return (-job.spec.priority, job.submit_index, job.run_id)


def _share(
    job: Job, own: Node, processes: Sequence[Process], free_slots: int, access: GpuAccess
) -> Duties:
    """Return the desired roles of one job's processes on the local node ``own``."""
    assert job.generation is not None  # only such jobs are considered
    if job.status is JobStatus.RECOVERING:
        return _between_generations(job, own, processes, free_slots, access)
    if job.status not in ASSIGNED:
        return Duties(retired=tuple(process.worker for process in processes))
    generation = job.generation
    local_members = [m for m in generation.members if m.node == own.name and own.holds(m)]
    lost = {m.rank for m in local_members if m.incarnation != own.incarnation}
    ranks = {
        rank: worker
        for rank, worker in _ranks(job, own, local_members, processes).items()
        # Do not respawn an earlier incarnation's lost rank: its peers are not waiting for a
        # replacement.
        if worker is not None or rank not in lost
    }
    ranks |= _presumed(lost - ranks.keys(), processes)
    taken = {worker for worker in ranks.values() if worker is not None}
    unassigned = [process for process in processes if process.worker not in taken]
    gpus = [generation.gpu_of(m) for m in generation.spares if m.node == own.name and own.holds(m)]
    gpus = [gpu for gpu in gpus if not access.is_anothers(gpu, job)][: max(0, free_slots)]
    spares = _spares(gpus, unassigned)
    if _awaits_first_step(job):  # the start of another spare would compete with the recovery
        gpus = [gpu for gpu, worker in zip(gpus, spares, strict=True) if worker is not None]
        spares = tuple(worker for worker in spares if worker is not None)
    return Duties(
        ranks=ranks,
        spares=spares,
        spare_gpus=tuple(gpus) if any(gpus) else (),
        retired=tuple(
            process.worker
            for process in unassigned
            if process.worker not in spares and not _leaves_later(job, process)
        ),
    )


def _awaits_first_step(job: Job) -> bool:
    """Return whether the newest generation follows a failure and has not completed a step yet."""
    last = job.incidents[-1] if job.incidents else None
    return (
        last is not None
        and last.next_generation == job.generation_number
        and last.first_step_at is None
    )


def _spares(gpus: Iterable[str], processes: Sequence[Process]) -> tuple[int | None, ...]:
    """Pick the best waiting process for each spare's GPU, or None where no process fits."""
    waiting = [
        process for process in sorted(processes, key=_worth) if process.told == 0 and process.usable
    ]
    return tuple(_take(waiting, gpu) for gpu in gpus)


def _take(processes: list[Process], gpu: str) -> int | None:
    """Remove the first process that fits ``gpu`` from the list and return its worker number."""
    match = next((process for process in processes if process.fits(gpu)), None)
    if match is None:
        return None
    processes.remove(match)
    return match.worker


def _presumed(missing: Iterable[int], processes: Sequence[Process]) -> dict[int, int]:
    """Match the ``missing`` ranks to adopted workers that exited before reporting their rank.

    With several such workers the match is arbitrary. That is harmless, since any of these exits fails the generation.
    """
    silent = sorted(
        process.worker for process in processes if process.silent and not process.usable
    )
    return dict(zip(sorted(missing), silent, strict=False))


def _between_generations(
    job: Job, own: Node, processes: Sequence[Process], free_slots: int, access: GpuAccess
) -> Duties:
    """Return the duties for a recovering job: survivors stay unless their slot or GPU was reassigned.

    Dead processes are remembered, because the shards that they reported may still be committed.
    """
    staying = [
        process.worker
        for process in sorted(
            processes, key=lambda process: (process.told == 0, process.rank, process.worker)
        )
        if process.usable
        and own.status is not NodeStatus.LOST
        and not job.is_culprit(own.name, process.worker)
        and not job.has_discarded(process.told)
        and not access.is_anothers(process.gpu, job)
    ][: max(0, free_slots)]
    return Duties(
        aborted=tuple(staying),
        retired=tuple(
            process.worker
            for process in processes
            if process.alive and process.worker not in staying
        ),
    )


def _ranks(
    job: Job, own: Node, local_members: Sequence[Member], processes: Sequence[Process]
) -> dict[int, int | None]:
    """Map each local rank of the newest generation to an existing worker, or to None to fork one."""
    generation = job.generation
    assert generation is not None
    number = generation.number
    ranks: dict[int, int | None] = dict.fromkeys((member.rank for member in local_members), None)
    gpus = {member.rank: generation.gpu_of(member) for member in local_members}
    # A dead process retains its rank, also across a planned change: the coordinator decides what follows.
    since = job.outgoing.number if job.outgoing and generation.planned else number

    def rank_of(process: Process) -> int:
        # Ignore a rank assigned by a planned change that has since been superseded.
        return process.rank if process.told == number else process.ranks.get(since, process.rank)

    for process in sorted(
        processes, key=lambda process: (process.told, process.usable, process.worker)
    ):
        rank = rank_of(process)
        rejoins = rank in generation.joining and process.told < number
        # A process that never reported its GPU is presumed to have the right one.
        fits = not process.gpu or process.fits(gpus.get(rank, ""))
        if process.told >= since and rank in ranks and not rejoins and fits:
            ranks[rank] = process.worker
    able = [process for process in processes if process.usable and process.told < number]
    able = [process for process in able if not job.has_discarded(process.told)]
    if generation.planned and job.outgoing:
        # Moving: their old rank is beyond the new size. New: spawned for this change, or spares.
        size = len(generation.members)
        moving = [process for process in able if process.was_in(since) and rank_of(process) >= size]
        new = [
            process
            for process in able
            if process.told == 0 or (process.told > since and not process.was_in(since))
        ]
        staying = {rank: worker for rank, worker in ranks.items() if rank not in generation.joining}
        joining = {rank: worker for rank, worker in ranks.items() if rank in generation.joining}
        return _filled(staying, moving, gpus) | _filled(joining, new, gpus)
    return _filled(
        ranks, [process for process in able if not job.is_culprit(own.name, process.worker)], gpus
    )


def _filled(
    ranks: Mapping[int, int | None], able: Sequence[Process], gpus: Mapping[int, str]
) -> dict[int, int | None]:
    """Return ``ranks`` with each unclaimed rank assigned to the best fitting process in ``able``, if any."""
    filled = dict(ranks)
    left = {process.worker: process for process in able if process.worker not in ranks.values()}
    for process in sorted(left.values(), key=lambda process: (-process.told, process.worker)):
        for rank in (process.rank,) if process.told > 0 else process.rehearses:
            if rank in filled and filled[rank] is None and process.fits(gpus[rank]):
                filled[rank] = process.worker
                del left[process.worker]
                break
    others = sorted(left.values(), key=_worth)
    for rank in sorted(rank for rank, worker in filled.items() if worker is None):
        filled[rank] = _take(others, gpus[rank])
    return filled


def _worth(process: Process) -> tuple[bool, bool, int, int]:
    """Return a sort key that puts survivors first, by former rank, then prepared spares, then other spares."""
    spare = process.told == 0
    unprepared = spare and process.phase is not WorkerPhase.SPARE
    return (spare, unprepared, process.rank, process.worker)


def _leaves_later(job: Job, process: Process) -> bool:
    """Return whether a process without a new rank must stay because it is in the outgoing generation.

    Such a process trains until all ranks leave after the same step. It holds the training state, so it stays until the
    others are training again.
    """
    return job.outgoing is not None and process.was_in(job.outgoing.number)
