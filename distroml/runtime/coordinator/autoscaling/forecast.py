"""Forecast of missing and idle slots, and of the hosts that each pool should add. Pure."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Annotated, Final, Literal

from msgspec import Meta, Struct

from distroml.consensus.accounting.usage import Usage, exceeded, of_workers, workers_allowed
from distroml.consensus.state import ClusterState
from distroml.model import ADMITTED, LIMITABLE, Job, JobStatus, Member, NodeStatus
from distroml.runtime.coordinator.autoscaling.defects import is_out_of_use
from distroml.runtime.coordinator.autoscaling.packing import Gang, Outlook, Packing, Shortfall
from distroml.runtime.coordinator.autoscaling.supply import (
    ExternalPool,
    Group,
    ReportSummary,
    Supply,
    Tier,
    supply_of,
)
from distroml.runtime.coordinator.checkpoints.storage_quota import full_projects
from distroml.runtime.coordinator.scheduling.fair_share import Tenant, tenants_of
from distroml.runtime.coordinator.scheduling.needs import needs_of
from distroml.runtime.coordinator.scheduling.queue_window import queue_order, relevant_state
from distroml.runtime.coordinator.scheduling.topology.wishes import topology_request_of

MAX_KINDS: Final = 64
"""The most types of missing slots that are listed; the rest are summed under ``OTHERS``."""
OTHERS: Final = "(others)"

Hold = Literal["quota", "storage", "dependency"]


class MissingSlots(Struct, kw_only=True):
    """Slots of one kind that jobs would use and no running node has free."""

    selector: Annotated[str, Meta(description="the jobs' node_selector")]
    gpus: Annotated[bool, Meta(description="whether each slot needs a GPU")]
    gpu_model: str
    outlook: Outlook
    slots: int = 0
    jobs: int = 0
    job_id: Annotated[str, Meta(description="the first job that needs these slots")]
    reason: Annotated[str, Meta(description="why that job cannot be served")] = ""


class IdleSlots(Struct, kw_only=True):
    """Slots of one kind that are free, and that no waiting job will take."""

    pool: Annotated[str, Meta(description="pool name; empty for nodes outside of pools")]
    gpu_model: str
    slots: int = 0
    gpus: int = 0
    hosts: Annotated[int, Meta(description="hosts that are completely idle")] = 0


class HeldJobs(Struct, kw_only=True):
    """Queued jobs that are blocked by a quota or a dependency, so that more hosts would not help."""

    cause: Hold
    jobs: int = 0
    slots: int = 0


class PoolForecast(Struct, frozen=True, kw_only=True):
    """The demand for one pool's hosts, before its scaling delays and minimum size are applied."""

    name: str
    add: Annotated[int, Meta(description="hosts to add to those running or starting")]
    hosts: Annotated[int, Meta(description="hosts that would be in use after scaling")]
    unsuited: Annotated[
        int, Meta(description="unservable jobs that cannot run on the pool's new hosts")
    ]


class Forecast(Struct, frozen=True, kw_only=True):
    """The capacity that would be missing or idle if every eligible job were placed now."""

    index: Annotated[int, Meta(description="log index that the forecast is based on")]
    missing: list[MissingSlots]
    idle: list[IdleSlots]
    held: list[HeldJobs]
    pools: list[PoolForecast]
    needed: Annotated[frozenset[str], Meta(description="pool hosts that waiting jobs need")]
    replace: Annotated[
        frozenset[str],
        Meta(
            description="drained or broken hosts of full pools that must be replaced for jobs to run"
        ),
    ] = frozenset()


class Gangs:
    """A cache of queued jobs' placement requirements, which are the costliest part of a forecast."""

    def __init__(self) -> None:
        self._known: dict[tuple[int, str], Gang] = {}

    def of(self, jobs: Iterable[Job]) -> list[Gang]:
        known, self._known = self._known, {}
        gangs = []
        for job in jobs:
            key = (job.submit_index, job.job_id)
            gang = known.get(key) if job.generation is None else None
            if gang is None:
                gang = _gang_of(job)
            self._known[key] = gang
            gangs.append(gang)
        return gangs


def _gang_of(job: Job) -> Gang:
    resources = job.spec.resources
    is_bound = job.spec.topology.required and not resources.one_node
    wish = topology_request_of(job.spec) if is_bound else None
    return Gang(needs_of(job), resources.fewest, resources.one_node, wish)


def forecast(
    state: ClusterState,
    heard: Mapping[str, ReportSummary],
    external: ExternalPool | None = None,
    gangs: Gangs | None = None,
    paced: Callable[[Sequence[Job]], Iterable[Job]] = iter,
) -> Forecast:
    """Simulate placing all active jobs, and return the missing and idle capacity.

    The order is the scheduler's: jobs first recover, leave drained nodes and start; then they grow and get spares.

    Args:
        heard: the summary of each node's latest report.
        external: nodes that another system scales, to be treated as one more pool.
        gangs: a cache of the jobs' placement requirements, reused between forecasts.
        paced: wraps the loops over jobs, so that a background thread can pause between them.
    """
    admitted = [job for job in state.jobs.values() if job.status in ADMITTED]
    queued = [job for job in state.jobs.values() if job.status is JobStatus.QUEUED]
    active = [*admitted, *sorted(queued, key=queue_order)]
    wanted = (gangs or Gangs()).of(paced(active))
    supply = supply_of(state, heard, admitted, {gang.needs for gang in wanted}, external)
    job_by_project = {gang.needs.project: job for job, gang in zip(active, wanted, strict=True)}
    present = admitted + [job for job in job_by_project.values() if job.status not in ADMITTED]
    tally = _Tally(state, Packing(supply), tenants_of(state, present, _full(state)))
    for job, gang in zip(paced(active), wanted, strict=True):
        if job.status is JobStatus.QUEUED:
            tally.queued(job, gang)
        elif job.status in LIMITABLE:
            tally.admitted(job, gang, _to_move(state, job, gang))
    tally.grow()
    return tally.result(supply)


def _full(state: ClusterState) -> frozenset[str]:
    if all(project.quota.stored_bytes is None for project in state.projects.values()):
        return frozenset()
    return full_projects(state, relevant_state(state, state.index))


def _to_move(state: ClusterState, job: Job, gang: Gang) -> int:
    """Count a job's ranks that should leave drained, faulty or slow hosts, or broken GPUs.

    Slow hosts are ignored for a job that requires one node or a topology: it would need all new hosts, which the
    speedup does not justify.
    """
    slow = () if gang.is_confined else job.health.moving

    def leaves(member: Member) -> bool:
        node = state.nodes.get(member.node)
        if node is None:
            return False
        uuid = job.generation.gpu_of(member) if job.generation else ""
        if uuid and (gpu := node.gpu(uuid)) and is_out_of_use(gpu):
            return True
        is_faulty = job.spec.script is None and node.failures.is_faulty_for(job.project, job.job_id)
        return node.status is NodeStatus.DRAINING or is_faulty or member.rank in slow

    return sum(map(leaves, job.generation.members)) if job.generation else 0


class _Tally:
    """The accumulator of one forecast: it applies quotas, places jobs, and sums the missing slots."""

    def __init__(
        self, state: ClusterState, packing: Packing, tenants: Mapping[str, Tenant]
    ) -> None:
        self._state, self._packing, self._tenants = state, packing, tenants
        self._may_vacate: dict[str, bool] = {}
        """Whether the stranded ranks of each drained host would all fit on its replacement."""
        self._used = {name: tenant.used + tenant.spares for name, tenant in tenants.items()}
        self._at_quota: set[str] = set()
        self._growing: list[tuple[Job, Gang, int]] = []
        self._missing: dict[tuple[str, bool, str, Outlook], MissingSlots] = {}
        self._counted: set[tuple[str, Outlook]] = set()
        self._held: dict[Hold, HeldJobs] = {}
        self._unservable: Counter[Gang] = Counter()

    def admitted(self, job: Job, gang: Gang, to_move: int) -> None:
        assert job.generation is not None  # it was admitted with one
        slots = len(job.generation.places)
        if job.status is JobStatus.RECOVERING:
            slots = gang.workers
            more = len(job.generation.places) - slots
            self._used[job.project] -= _usage(gang, more)
            if not self._start(job, gang):
                return
        elif to_move and gang.is_confined:
            if not self._start(job, gang):
                self._note_stranded(job, gang)
        elif to_move:
            coming, waiting = self._packing.extend(gang, to_move)
            self._note(job, gang, coming, waiting)
            if len(job.generation.members) - waiting.slots < gang.workers:
                self._note_stranded(job, gang)
        self._may_grow(job, gang, slots)

    def _note_stranded(self, job: Job, gang: Gang) -> None:
        """Record whether replacing its drained hosts would help a job that can neither move nor shrink."""
        assert job.generation is not None
        nodes = (self._state.nodes.get(member.node) for member in job.generation.members)
        ranks = Counter(node.name for node in nodes if node and node.drained)
        can_resume = job.spec.script is not None or job.spec.saves
        may_vacate = bool(ranks) and can_resume and self._packing.could_return(gang, ranks)
        for name in ranks:
            self._may_vacate[name] = may_vacate and self._may_vacate.get(name, True)

    def queued(self, job: Job, gang: Gang) -> None:
        if cause := self._hold_of(job, gang):
            held = self._held.get(cause) or self._held.setdefault(cause, HeldJobs(cause=cause))
            held.jobs += 1
            held.slots += gang.workers
        elif self._start(job, gang):
            self._may_grow(job, gang, gang.workers)

    def grow(self) -> None:
        for job, gang, more in self._growing:
            project = gang.needs.project
            quota, used = self._tenants[project].quota, self._used[project]
            if more := workers_allowed(quota, used, more, gpus=_takes_gpus(gang)):
                self._used[project] += _usage(gang, more)
                self._note(job, gang, *self._packing.extend(gang, more))

    def _hold_of(self, job: Job, gang: Gang) -> Hold | None:
        project = gang.needs.project
        tenant = self._tenants[project]
        if job.awaits:
            return "dependency"
        if tenant.full:
            return "storage"
        quota = tenant.quota
        if quota.slots is None and quota.gpus is None and quota.running_jobs is None:
            return None
        least = _usage(gang, gang.workers, jobs=1)
        if project in self._at_quota or exceeded(quota, least):
            return "quota"
        if not self._packing.could_hold(gang):
            return None  # the scheduler passes over it
        if exceeded(quota, least, self._used[project]):
            self._at_quota.add(project)
            return "quota"
        self._used[project] += least
        return None

    def _start(self, job: Job, gang: Gang) -> bool:
        lack = self._packing.start(gang)
        self._note(job, gang, lack)
        if lack.outlook is Outlook.UNSERVABLE:
            self._unservable[gang] += 1
        return lack.outlook is Outlook.COMING

    def _may_grow(self, job: Job, gang: Gang, slots: int) -> None:
        """Register a job for the growth pass if it wants more than ``slots`` and can use new hosts.

        A script cannot grow, and a new host may be outside a confined job's domain.
        """
        more = job.spec.resources.workers + job.spec.resources.spares - slots
        if more > 0 and job.spec.script is None and not gang.is_confined:
            self._growing.append((job, gang, more))

    def _note(self, job: Job, gang: Gang, *lacks: Shortfall) -> None:
        for outlook, slots in lacks:
            if not slots:
                continue
            need = gang.needs.gpus
            model = need.model or need.words if need else ""
            key = (gang.needs.selector, need is not None, model, outlook)
            if key not in self._missing and len(self._missing) >= MAX_KINDS:
                key = (OTHERS, False, "", outlook)
            if key not in self._missing:
                is_unservable = outlook is Outlook.UNSERVABLE
                self._missing[key] = MissingSlots(
                    selector=key[0],
                    gpus=key[1],
                    gpu_model=key[2],
                    outlook=outlook,
                    job_id=job.job_id,
                    reason=self._packing.why_unservable(gang) if is_unservable else "",
                )
            self._missing[key].slots += slots
            self._missing[key].jobs += (job.job_id, outlook) not in self._counted
            self._counted.add((job.job_id, outlook))

    def result(self, supply: Supply) -> Forecast:
        state, packing = self._state, self._packing
        replace = {name for name, room in packing.in_the_way.items() if not room.needed}
        replace.update(name for name, may in self._may_vacate.items() if may)
        reserved = packing.awaited | packing.kept
        for group in reserved:
            for room in group.rooms:
                room.needed = room.name not in replace
        in_use = state.nodes_in_use()
        used: Counter[str] = Counter()
        needed: set[str] = set()
        for group in (group for group in supply.groups if group.pool):
            used[group.pool] += sum(room.needed or room.name in in_use for room in group.rooms)
            needed.update(room.name for room in group.rooms if room.needed and room.name)
        unsuited: defaultdict[str, int] = defaultdict(int)
        for gang, jobs in self._unservable.items():
            for name in self._packing.unsuited(gang.needs):
                unsuited[name] += jobs
        free = (group for group in supply.groups if group not in reserved)
        return Forecast(
            index=state.index,
            missing=list(self._missing.values()),
            idle=_idle(free, in_use),
            held=list(self._held.values()),
            pools=[
                PoolForecast(
                    name=source.name,
                    add=len(source.new.rooms),
                    hosts=used[source.name],
                    unsuited=unsuited[source.name],
                )
                for source in supply.sources
            ],
            needed=frozenset(needed),
            replace=frozenset(replace),
        )


def _idle(groups: Iterator[Group], in_use: set[str]) -> list[IdleSlots]:
    kinds: dict[tuple[str, str], IdleSlots] = {}
    for group in groups:
        if group.tier < Tier.DRAINING and group.free(gpus=False):
            pool, model = group.pool, group.kind.gpu_model
            idle = kinds.setdefault((pool, model), IdleSlots(pool=pool, gpu_model=model))
            idle.slots += group.free(gpus=False)
            idle.gpus += group.free(gpus=True) if model else 0
            idle.hosts += sum(not room.needed and room.name not in in_use for room in group.rooms)
    return [kinds[key] for key in sorted(kinds)]


def _takes_gpus(gang: Gang) -> bool:
    return gang.needs.gpu or gang.needs.gpu_if_any


def _usage(gang: Gang, workers: int, jobs: int = 0) -> Usage:
    return of_workers(workers, gpus=_takes_gpus(gang), jobs=jobs)
