"""The hosts available to a forecast: running, starting, and possible to add. Pure.

Equivalent hosts form one ``Group``, so a job is compared with a few groups instead of a thousand hosts.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Mapping
from dataclasses import dataclass, field
from enum import IntEnum

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.handlers.pools import awaits_confirmation
from distroml.consensus.state import ClusterState
from distroml.model import ASSIGNED, GONE, Job, Node, NodeStatus
from distroml.model.accounts import ALL_PROJECTS
from distroml.model.nodes.host_failures import Exclusion
from distroml.model.nodes.inventory import Inventory
from distroml.model.nodes.locations import Domain, location_of
from distroml.model.nodes.node import find_gpu
from distroml.model.nodes.pools import COMING, GOING, HostStatus, Pool, Sample
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.autoscaling.defects import (
    defect_of,
    fault_in,
    is_drained_by_request,
)
from distroml.runtime.coordinator.gpu_allocation.occupancy import breaks_nccl
from distroml.runtime.coordinator.scheduling.eligibility import why_unsuited
from distroml.runtime.coordinator.scheduling.needs import Needs
from distroml.spec.gpus import is_model
from distroml.spec.node_labels import NAME_LABEL, terms_of


class ReportSummary(Struct, frozen=True, gc=False):
    """The part of a node's report that a forecast depends on. It seldom changes."""

    inventory: Inventory = Inventory()
    closed: bool = False
    """Whether the node is shutting down or cannot start workers."""
    breaks_nccl: bool = False


def summarize_report(report: NodeReport) -> ReportSummary:
    return ReportSummary(
        report.inventory, report.draining or bool(fault_in(report)), breaks_nccl(report)
    )


class ExternalPool(Struct, frozen=True, gc=False):
    """Nodes that an external system scales, such as the Kubernetes operator.

    New nodes are assumed to match the running ones, or to suit any job if none is running.
    """

    prefix: str
    slots: int
    max_hosts: int


class Tier(IntEnum):
    """The order in which hosts are filled, chosen to leave as many pool hosts idle as possible."""

    FIXED = 0
    BUSY = 1
    IDLE = 2
    DRAINING = 3
    COMING = 4
    NEW = 5


class Kind(Struct, frozen=True, kw_only=True):
    """A host's total capacity and capabilities, regardless of its load."""

    name: str
    slots: int
    gpus: int
    gpu_model: str = ""
    """The GPU model; empty if unknown."""
    mig: bool = False
    breaks_nccl: bool = False
    """Whether the host has lost a GPU, which limits its other GPUs to single-worker jobs."""
    inventory: Inventory | None = None
    """The host's labels, packages and secrets; None if it is assumed to suit any job."""
    aside_for: tuple[str, ...] = ()
    exclusions: tuple[Exclusion, ...] = ()

    def size(self, *, gpus: bool) -> int:
        """Return how many workers fit on an empty host, with one GPU each if ``gpus`` is set."""
        return min(self.slots, self.gpus) if gpus else self.slots

    def domain(self, tier: str) -> Domain | None:
        """Return the host's zone, rack or switch, or None if it may be in any."""
        return None if self.inventory is None else location_of(self.inventory.labels).domain(tier)

    def lack(self, needs: Needs) -> str:
        """Return why the host does not meet ``needs``, with ``{}`` for its name; empty if it does."""
        if self.inventory is None:
            return ""
        if why := why_unsuited(needs, self.name, self.inventory):
            return why
        is_excluded = any(
            exclusion.is_for_job(needs.job_id) or exclusion.is_for_user(needs.project, needs.user)
            for exclusion in self.exclusions
        )
        if is_excluded or needs.project in self.aside_for or ALL_PROJECTS in self.aside_for:
            return "{} is set aside"
        if (need := needs.gpus) is None:
            return ""
        if not self.gpus or (need.whole and (self.mig or self.breaks_nccl)):
            return "no usable GPU on {}"
        is_other = need.model not in ("", self.gpu_model) or not is_model(
            need.words, self.gpu_model
        )
        return f"{{}} has {self.gpu_model}" if self.gpu_model and is_other else ""


@dataclass(slots=True)
class HostCapacity:
    """The free slots and GPUs of one host during a forecast."""

    name: str
    slots: int
    gpus: int
    needed: bool = False

    def free(self, *, gpus: bool) -> int:
        return min(self.slots, self.gpus) if gpus else self.slots


@dataclass(slots=True, eq=False)
class Group:
    """Hosts that suit the same jobs."""

    kind: Kind
    tier: Tier
    pool: str
    rooms: list[HostCapacity] = field(default_factory=list)
    _open: list[HostCapacity] = field(default_factory=list)
    _free: Counter[bool] = field(default_factory=Counter)

    def add(self, room: HostCapacity) -> None:
        self.rooms.append(room)
        if room.slots:
            self._open.append(room)
            self._count(room, 1)

    def size(self, *, gpus: bool) -> int:
        return len(self.rooms) * self.kind.size(gpus=gpus)

    def free(self, *, gpus: bool) -> int:
        return self._free[gpus]

    def first_with(self, workers: int, *, gpus: bool) -> HostCapacity | None:
        if self._free[gpus] < workers:
            return None
        return next((room for room in self._open if room.free(gpus=gpus) >= workers), None)

    def take(self, room: HostCapacity, workers: int, *, gpus: bool) -> int:
        """Place up to ``workers`` workers on a host, and return the number placed."""
        workers = min(workers, room.free(gpus=gpus))
        self._count(room, -1)
        room.slots -= workers
        room.gpus -= workers if gpus else 0
        room.needed = True
        self._count(room, 1)
        if not room.slots:
            del self._open[next(at for at, other in enumerate(self._open) if other is room)]
        return workers

    def _count(self, room: HostCapacity, sign: int) -> None:
        for gpus in (False, True):
            self._free[gpus] += sign * room.free(gpus=gpus)


@dataclass(slots=True, eq=False)
class Defective:
    """A pool host that should be replaced, for example because it is drained or has broken GPUs."""

    room: HostCapacity
    group: Group | None
    """The host's group; None if the host accepts no ranks."""
    is_busy: bool


@dataclass(slots=True, eq=False)
class Source:
    """A pool's ability to supply new hosts during a forecast."""

    name: str
    new: Group
    """The hosts that the forecast has added."""
    priority: int
    most: int
    """The number of hosts that the pool could add if all its unusable hosts were gone."""
    left: int
    """The number of hosts that the pool can still add now."""
    pending: int = 0
    """The number of hosts that the pool can add once its backoff ends and lost or terminating hosts are gone."""
    defective: list[Defective] = field(default_factory=list)
    has_failed: bool = False
    """Whether the pool's recent requests for hosts failed."""

    def add(self) -> HostCapacity:
        room = HostCapacity("", self.new.kind.slots, self.new.kind.gpus)
        self.new.add(room)
        self.left -= 1
        self.pending = max(0, self.pending - 1)
        return room


class Supply(Struct, frozen=True):
    """All host groups and pools that a forecast can use."""

    groups: list[Group]
    """The host groups, sorted by tier."""
    sources: list[Source]


def sample_of(node: Node, inventory: Inventory) -> Sample:
    """Summarize a node's resources as a model for new hosts, counting its broken GPUs as healthy."""
    if node.gpus is None:
        gpus = node.slots if inventory.gpus is None else inventory.gpus
        return Sample(slots=node.slots, gpus=gpus, gpu_model="", inventory=inventory)
    model = node.gpus[0].device.model if node.gpus else ""
    return Sample(slots=node.slots, gpus=len(node.gpus), gpu_model=model, inventory=inventory)


def supply_of(
    state: ClusterState,
    heard: Mapping[str, ReportSummary],
    active: Iterable[Job],
    needs: Collection[Needs],
    external: ExternalPool | None,
) -> Supply:
    """Return the capacity left by the ``active`` jobs, grouping hosts that are equivalent for ``needs``.

    ``heard`` holds the summary of each node's latest report.
    """
    grouping = _Grouping(state.nodes, active, needs)
    owners = {name: pool for pool in state.pools.values() for name in pool.hosts}
    templates = {name: template_of(pool) for name, pool in state.pools.items()}
    defective: defaultdict[str, list[Defective]] = defaultdict(list)
    example_node: Node | None = None
    up = 0
    # By length first, so that numbered hosts are filled from the lowest.
    for name in sorted(state.nodes.keys() | owners.keys(), key=lambda name: (len(name), name)):
        node, summary, pool = (
            state.nodes.get(name),
            heard.get(name, ReportSummary()),
            owners.get(name),
        )
        status = pool.hosts[name].status if pool else None
        if pool and status in COMING:
            grouping.add(name, templates[pool.name], Tier.COMING, pool.name)
            continue
        if node is None or node.status in GONE or not node.slots or status in GOING:
            continue
        owner, may_return = (pool.name if pool else ""), status is HostStatus.DRAINING
        if external and not pool and name.startswith(external.prefix):
            owner, may_return, example_node, up = (
                external.prefix,
                True,
                example_node or node,
                up + 1,
            )
        is_drained = node.status is NodeStatus.DRAINING
        is_busy, group = name in grouping.slots_used, None
        is_closed = summary.closed or (is_drained and not may_return)
        if not is_closed and not (pool and is_drained_by_request(pool, node)):
            tier = Tier.BUSY if is_busy else Tier.IDLE
            tier = Tier.DRAINING if is_drained else tier if owner else Tier.FIXED
            group = grouping.add(name, _kind_of(node, summary), tier, owner)
        if pool and defect_of(pool, node, is_closed=is_closed):
            room = group.rooms[-1] if group else HostCapacity(name, 0, 0)
            defective[pool.name].append(Defective(room, group, is_busy))
    groups = sorted(grouping.groups.values(), key=lambda group: group.tier)
    usable: Counter[str] = Counter()
    for group in groups:
        usable[group.pool] += len(group.rooms)
    sources = [
        _source(state, pool, usable[name], defective[name]) for name, pool in state.pools.items()
    ]
    if external:
        sources.append(_external_source(external, example_node, heard, up))
    return Supply(groups + [source.new for source in sources], sources)


class _Grouping:
    def __init__(
        self, nodes: Mapping[str, Node], active: Iterable[Job], needs: Collection[Needs]
    ) -> None:
        self.groups: dict[Hashable, Group] = {}
        self.slots_used: Counter[str] = Counter()
        self._gpus_used: Counter[str] = Counter()
        for job in active:
            if job.status in ASSIGNED and job.generation is not None:
                for place in job.generation.places:
                    self.slots_used[place.node] += 1
                    if job.spec.is_given_gpus:
                        # Unusable GPUs are not part of the capacity, so ranks on them are not subtracted.
                        gpu = find_gpu(nodes, place.node, job.generation.gpu_of(place))
                        self._gpus_used[place.node] += gpu is None or gpu.is_usable
        selectors = {job_needs.selector for job_needs in needs}
        terms = [term for selector in selectors for term in terms_of(selector)]
        self._by_location = any(job_needs.tiers for job_needs in needs)
        self._labels = sorted({term.name for term in terms})
        self._named = {
            name for term in terms if term.name == NAME_LABEL for name in term.values or ()
        }

    def add(self, name: str, kind: Kind, tier: Tier, pool: str) -> Group:
        inventory = kind.inventory or Inventory()
        key = (
            (tier, pool, kind.slots, kind.gpus, kind.gpu_model, kind.mig, kind.aside_for),
            (kind.exclusions, kind.breaks_nccl),
            name if name in self._named else "",
            location_of(inventory.labels) if self._by_location else None,
            tuple(map(inventory.labels.get, self._labels)),
            None if inventory.secrets is None else tuple(inventory.secrets.items()),
            (tuple(inventory.packages.items()), inventory.gpus, inventory.projects),
        )
        if key not in self.groups:
            self.groups[key] = Group(kind, tier, pool)
        slots, gpus = kind.slots - self.slots_used[name], kind.gpus - self._gpus_used[name]
        self.groups[key].add(HostCapacity(name, max(0, slots), max(0, gpus)))
        return self.groups[key]


def _kind_of(node: Node, summary: ReportSummary) -> Kind:
    """Return a running node's capabilities, counting only its most common usable GPU model."""
    inventory = summary.inventory
    gpus, model, mig = sample_of(node, inventory).gpus, "", False
    if node.gpus is not None:
        usable = Counter((gpu.device.model, gpu.device.mig) for gpu in node.gpus if gpu.is_usable)
        (model, mig), gpus = usable.most_common(1)[0] if usable else (("", False), 0)
        inventory = replace(inventory, gpus=len(node.gpus))
    return Kind(
        name=node.name,
        slots=node.slots,
        gpus=gpus,
        gpu_model=model,
        mig=mig,
        breaks_nccl=summary.breaks_nccl,
        inventory=inventory,
        aside_for=(*node.failures.aside_for, *node.failures.faulty_for),
        exclusions=node.failures.exclusions,
    )


def template_of(pool: Pool) -> Kind:
    """Return the expected capacity of a pool's new hosts, from a sampled host or else the pool's settings."""
    settings = pool.settings
    sample = pool.sample or Sample(
        slots=settings.slots,
        gpus=settings.gpus,
        gpu_model=settings.gpu_model,
        inventory=Inventory(),
    )
    gpus = min(sample.gpus, settings.gpus) if sample.inventory.gpus is None else sample.gpus
    return Kind(
        name=f"{pool.name}-",
        slots=sample.slots,
        gpus=gpus,
        gpu_model=sample.gpu_model or settings.gpu_model,
        inventory=replace(
            sample.inventory, labels=pool.labels | sample.inventory.labels, gpus=gpus
        ),
    )


def _source(state: ClusterState, pool: Pool, usable: int, defective: list[Defective]) -> Source:
    limit = pool.limits[1]
    # A host that is down or leaving still counts toward the limit while it has unreplicated data.
    retained = sum(
        host.status in GOING or name not in state.nodes or state.nodes[name].status in GONE
        for name, host in pool.hosts.items()
        if host.only_copy
    )
    pending = limit - usable - retained - sum(host.group is None for host in defective)
    is_paused = pool.backing_off or awaits_confirmation(state, pool)
    return Source(
        pool.name,
        Group(template_of(pool), Tier.NEW, pool.name),
        pool.settings.priority,
        most=max(0, limit - usable),
        left=0 if is_paused else max(0, limit - pool.size),
        pending=max(0, pending),
        defective=defective if pending >= 0 else [],  # above its limit it would get no new ones
        has_failed=bool(pool.failures),
    )


def _external_source(
    pool: ExternalPool, like: Node | None, heard: Mapping[str, ReportSummary], up: int
) -> Source:
    kind = Kind(name=pool.prefix, slots=pool.slots, gpus=pool.slots)
    if like is not None:
        inventory = heard.get(like.name, ReportSummary()).inventory
        sample = sample_of(like, inventory)
        kind = replace(kind, gpus=sample.gpus, gpu_model=sample.gpu_model, inventory=inventory)
    left = max(0, pool.max_hosts - up)
    return Source(pool.prefix, Group(kind, Tier.NEW, pool.prefix), 0, most=left, left=left)
