"""The nodes of this turn: whose status changes, who is gone, who may get work.

Pure; the first step of ``reconciler``. It merges each node's state in the log with the verdict of the failure
detector, so that the rest of the turn sees the statuses as they will be once the changes are applied.

Few of hundreds of nodes change between two turns, so a survey takes over from an earlier one what is made from the same values.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence, Set

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.state import ClusterState
from distroml.model import FailureKind, Job, Member, Node, NodeStatus, levels
from distroml.model.commands import SetNodeStatus
from distroml.model.commands.cluster import LocateNode
from distroml.model.nodes.host_failures import HostFailures
from distroml.model.nodes.inventory import Inventory
from distroml.model.nodes.locations import NOWHERE, TIERS, Location, location_of
from distroml.model.nodes.pools import GOING, Pool, owning_pool
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.gpu_allocation.occupancy import confirm_the_same
from distroml.runtime.coordinator.gpu_allocation.same_host import divided
from distroml.runtime.coordinator.monitoring.facts import (
    Facts,
    NodeFacts,
    NodeFirstSeen,
    Now,
    ReconcilerSettings,
    node_sighting_of,
    reported_to_hold,
)
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.runtime.coordinator.scheduling.needs import Barred, Needs
from distroml.runtime.coordinator.scheduling.occupancy import (
    Assignments,
    Changed,
    assignments_of,
    gpu_pool,
    leftover_workers,
    possible_workers,
)
from distroml.runtime.coordinator.scheduling.topology.hosts import Host

_SHUTS_DOWN, _HEARD_AGAIN = "it is shutting down", "heard again"


class GoneNode(Struct, frozen=True):
    """A node that can no longer hold the ranks of a generation."""

    kind: FailureKind
    description: str
    """Such as ``lost (silent for 3.1 s)``."""


class NodeView(Struct, frozen=True, gc=False, kw_only=True):
    """One node with the status that it has after this turn."""

    node: Node
    status: NodeStatus
    reason: str
    health: Health
    sighting: NodeFirstSeen
    incarnation: int
    """The newest known, registered or heard."""
    report: NodeReport | None
    """Set only if it comes from the registered incarnation."""
    returned: NodeReport | None = None
    """The report of a later incarnation, which has yet to register."""

    def holds(self, member: Member) -> bool:
        """Whether a worker that was given to ``member.incarnation`` may still run there.

        An agent that has come back reports that before it is registered. Afterwards the log and its
        reports have to agree: a rank that only one of them considers valid would be waited for by
        one part of the decisions and overlooked by the other.
        """
        if self.returned is not None:
            return reported_to_hold(self.returned, member)
        if self.report is not None and not reported_to_hold(self.report, member):
            return False
        return self.node.holds(member)

    @property
    def changed(self) -> bool:
        return self.status is not self.node.status

    @property
    def leaving(self) -> bool:
        """Whether the node shuts down or has a notice: what runs there will end soon."""
        draining = self.report is not None and self.report.draining
        return (draining or self.notice_s is not None) and self.status is NodeStatus.DRAINING

    @property
    def notice_s(self) -> float | None:
        """The seconds that its notice leaves, if it has one."""
        return self.report.notice_s if self.report is not None else None

    @property
    def unfit(self) -> str:
        """Why no worker can be started there; empty if no problem is known."""
        return (self.report.unfit or self.report.broken) if self.report is not None else ""

    @property
    def inventory(self) -> Inventory:
        """The inventory that it last reported."""
        report = self.report or self.returned
        return report.inventory if report else Inventory()

    @property
    def speaks(self) -> bool:
        """Whether its report describes what runs there now."""
        gone = self.status in (NodeStatus.LOST, NodeStatus.LEFT)
        return self.report is not None and not gone


class _Finding(Struct, frozen=True, gc=False, kw_only=True):
    """All about one node that does not depend on other nodes.

    What it takes from a report must be covered by the revision, or be compared in ``_kept``.
    """

    view: NodeView
    revision: int
    """That of the report which it is made from."""
    job_ids: Set[str]
    """The jobs that it is made from, besides those with ranks there: those of its workers."""
    location: Location
    host: Host | None
    frees: bool
    evicts: bool
    is_usual: bool
    """It takes work, has no marks, nothing leaves it, and the log has its status and location."""


class _Basis(Struct, frozen=True, kw_only=True):
    """What the next survey may keep."""

    findings: dict[str, _Finding] = {}
    assigned: Assignments = Assignments()
    nodes: Mapping[str, Node] = {}
    level: int = 0
    shares_gpus: bool = False
    """Whether several nodes list the same GPU."""


class Survey(Struct, frozen=True, kw_only=True):
    """All registered nodes, by name in sorted order."""

    views: dict[str, NodeView]
    hosts: tuple[Host, ...]
    unheard: tuple[str, ...]
    """Nodes whose first report or reachability results must arrive before anything is placed."""
    returning: dict[str, int]
    """Slots of nodes that cannot get work now but may be back soon."""
    freeing: tuple[str, ...] = ()
    """Nodes with slots that are assigned to nobody, yet not free: workers are ending there, or the node is late."""
    barred: dict[tuple[Needs, frozenset[str]], Barred] = {}
    """What ``eligibility`` has found in this turn: hundreds of jobs have few kinds of needs."""
    locations: dict[str, Location] = {}
    """Of the nodes that have one, as they will be in the log after this turn."""
    evicting: frozenset[str] = frozenset()
    """The nodes on which ranks may be ``to_move``."""
    marked: dict[str, HostFailures] = {}
    """Of the nodes that have marks or exclusions."""
    unusual: dict[str, NodeView] = {}
    """The ``views`` of all nodes but those that simply take work, as the log has them."""
    pools: Mapping[str, Pool] = {}
    basis: _Basis = _Basis()

    def is_terminated(self, node: str) -> bool:
        """Whether a pool has ended this node's host, or is doing so. The node stays listed while a job last ran there."""
        pool = owning_pool(self.pools, node)
        return pool is not None and pool.hosts[node].status in GOING

    def location(self, node: str) -> Location:
        return self.locations.get(node, NOWHERE)

    def locations_of(self, members: Iterable[Member]) -> list[Location]:
        return [self.location(one.node) for one in members]

    @property
    def returning_slots(self) -> int:
        return sum(self.returning.values())

    @property
    def without_slots(self) -> list[str]:
        """For each live node that offers no slots, the reason."""
        drained = NodeStatus.DRAINING
        return [
            f"{name} cannot start workers ({view.unfit})" if view.unfit else f"{name} is drained"
            for name, view in self.unusual.items()
            if view.node.slots and view.speaks and (view.unfit or view.status is drained)
        ]

    def changes(self) -> list[SetNodeStatus | LocateNode]:
        """The commands that record the new statuses and locations in the log."""
        statuses = [
            SetNodeStatus(
                name=name,
                incarnation=view.node.incarnation,
                status=view.status,
                reason=view.reason,
            )
            for name, view in self.unusual.items()
            if view.changed
        ]
        moves = (
            _move(view.node, location)
            for name, view in self.unusual.items()
            if (location := self.locations.get(name, NOWHERE)) != view.node.location
        )
        return [*statuses, *moves]

    def gone(
        self, member: Member, *, may_move: bool = False, starting: bool = False
    ) -> GoneNode | None:
        """Why the node of ``member`` cannot hold it any more; None if it can.

        With ``may_move`` a node that shuts down holds it until the planned change is made. A broken node holds
        it unless it is still ``starting``.
        """
        view = self.views.get(member.node)
        if view is None:
            return GoneNode(FailureKind.NODE_LOST, "is not registered")
        if not view.holds(member):
            description = f"restarted (incarnation {view.incarnation}, was {member.incarnation})"
            return GoneNode(FailureKind.NODE_RESTARTED, description)
        if view.status is NodeStatus.LOST:
            return GoneNode(FailureKind.NODE_LOST, f"lost ({view.reason})")
        if view.status is NodeStatus.LEFT:
            return GoneNode(FailureKind.NODE_LEFT, f"left ({view.reason})")
        if view.leaving and view.notice_s == 0:
            return GoneNode(FailureKind.NODE_LEFT, f"is past its deadline ({view.reason})")
        if view.leaving and not may_move:
            return GoneNode(FailureKind.NODE_LEFT, f"is draining ({view.reason})")
        if view.report and (view.report.unfit or (starting and view.report.broken)):
            # Not the job's fault, so no restart is counted.
            return GoneNode(FailureKind.NODE_LEFT, f"cannot start workers ({view.unfit})")
        return None

    def to_move(self, job: Job, member: Member) -> bool:
        """Whether the rank is to go to another node or GPU as soon as there is capacity."""
        if member.node not in self.evicting:
            return False
        if self.views[member.node].status is NodeStatus.DRAINING:
            return True
        # A script would have to start again, and has no checks that could have blamed the host.
        if job.spec.script is None and member.node in self.faulty_for(job):
            return True
        return self.is_out_of_use(job, member.node, self.gpu_of(job, member))

    def faulty_for(self, job: Job) -> list[str]:
        """The nodes that are set aside for a job because of wrong bits."""
        return [
            name for name, one in self.marked.items() if one.is_faulty_for(job.project, job.job_id)
        ]

    def slow_for(self, project: str, wall_s: float) -> list[str]:
        """The nodes that have slowed its jobs down lately."""
        return [name for name, one in self.marked.items() if one.is_slow_for(project, wall_s)]

    def gpu_of(self, job: Job, member: Member) -> str:
        """That of a rank of the newest generation: as assigned, or as claimed before the node's GPUs were known."""
        view, generation = self.views.get(member.node), job.generation
        if generation is None or not job.spec.is_given_gpus:
            return ""
        facts = view.report.workers if view and view.report else ()
        place = (job.run_id, generation.number, member.rank)
        claimed = (one.gpu for one in facts if (one.run_id, one.generation, one.rank) == place)
        return generation.gpu_of(member) or next(claimed, "")

    def is_out_of_use(self, job: Job, node: str, uuid: str) -> bool:
        """Whether a GPU is drained, broken, gone or set aside for the job; False for none, and where the node's are not known."""
        view = self.views.get(node)
        if not uuid or view is None or view.node.gpus is None:
            return False
        gpu = view.node.gpu(uuid)
        return gpu is None or not gpu.is_usable or uuid in job.health.faulty_gpus

    def worker_protocol(self, members: Iterable[Member]) -> int | None:
        """The worker version of a generation with these members; None if none of their nodes has a
        current report."""
        views = (self.views.get(member.node) for member in members)
        return next((view.report.worker_protocol for view in views if view and view.report), None)

    def has_other_workers(self, version: int) -> bool:
        """Whether some node has workers of another version."""
        reports = (view.report for view in self.views.values())
        return any(one is not None and one.worker_protocol != version for one in reports)

    def suspects(self, members: tuple[Member, ...]) -> bool:
        """Whether the detector is still undecided about a node of ``members``."""
        views = [self.views[m.node] for m in members if m.node in self.views]
        return any(view.health is Health.SUSPECT for view in views)


def survey(
    state: ClusterState,
    facts: Facts,
    now: Now,
    settings: ReconcilerSettings,
    earlier: Survey | None = None,
) -> Survey:
    """Check every registered node once. An ``earlier`` survey, of any state, saves time and does not change the result."""
    before = earlier.basis if earlier and earlier.basis.level == state.level else _Basis()
    assigned, changed = assignments_of(state, before.assigned)
    has_same_nodes, locates = state.nodes is before.nodes, levels.knows(state.level, LocateNode)
    findings = {}
    for name in before.findings if has_same_nodes else sorted(state.nodes):
        node, seen, found = state.nodes[name], facts.nodes.get(name), before.findings.get(name)
        found = (
            _kept(found, seen, assigned)
            if found and seen and _is_untouched(found, node, facts, changed)
            else None
        )
        if found is None:
            view = _view(node, seen, node_sighting_of(node, facts), now, settings)
            found = _finding(view, seen.revision if seen else 0, assigned, locates)
        findings[name] = found
    shares_gpus = before.shares_gpus if has_same_nodes else _share_gpus(state.nodes.values())
    hosts = [one.host for one in findings.values() if one.host is not None]
    unusual = {name: one for name, one in findings.items() if not one.is_usual}
    absent = {name: one.view for name, one in unusual.items() if not one.host or one.host.closed}
    return Survey(
        views={name: one.view for name, one in findings.items()},
        hosts=_with_gpus_divided(hosts) if shares_gpus else tuple(hosts),
        locations={n: one.location for n, one in findings.items() if one.location != NOWHERE},
        unheard=tuple(n for n, v in absent.items() if _awaited(v, now, settings)),
        returning={n: v.node.slots for n, v in absent.items() if _may_return(v, now, settings)},
        freeing=tuple(name for name, one in unusual.items() if one.frees),
        evicting=frozenset(name for name, one in unusual.items() if one.evicts),
        marked={
            name: failures
            for name, one in unusual.items()
            if (failures := one.view.node.failures).is_marked
        },
        unusual={name: one.view for name, one in unusual.items()},
        pools=state.pools,
        basis=_Basis(
            findings=findings,
            assigned=assigned,
            nodes=state.nodes,
            level=state.level,
            shares_gpus=shares_gpus,
        ),
    )


def _is_untouched(found: _Finding, node: Node, facts: Facts, changed: Changed) -> bool:
    """Whether the log has the same about the node, and about the jobs there."""
    return (
        node is found.view.node
        and facts.node_sightings.get(node.name) is found.view.sighting
        and node.name not in changed.nodes
        and (not changed.job_ids or changed.job_ids.isdisjoint(found.job_ids))
    )


def _kept(found: _Finding, seen: NodeFacts, assigned: Assignments) -> _Finding | None:
    """``found`` with the node's newest report; None unless the same follows from that."""
    view, old, new = found.view, found.view.report, seen.report
    # What follows from a loss depends on the time.
    if seen.health is not view.health or seen.health is Health.LOST or not old or not new:
        return None
    if new is old:
        return found
    is_alike = (
        seen.revision == found.revision != 0
        # The rest is what a revision does not cover.
        and new.worker_protocol == old.worker_protocol
        and new.inventory.labels == old.inventory.labels
        and (new.applied_index == old.applied_index or new.node not in assigned.released)
        and (not view.node.gpus or confirm_the_same(view.node.gpus, old, new))
    )
    return replace(found, view=replace(view, report=new)) if is_alike else None


def _finding(view: NodeView, revision: int, assigned: Assignments, locates: bool) -> _Finding:
    node, report, location = view.node, view.report, NOWHERE
    if locates:
        location = location_of(report.inventory.labels) if report else node.location
    host = _host(view, report, location, assigned) if report and _may_host(view) else None
    frees = _frees(view, (host.free if host else 0) + assigned.used.get(node.name, 0))
    evicts = view.status is NodeStatus.DRAINING or _has_gpus_to_leave(view, assigned)
    evicts = evicts or node.failures.is_marked
    is_logged = not view.changed and location == node.location
    return _Finding(
        view=view,
        revision=revision,
        job_ids={fact.job_id for fact in report.workers} if report else frozenset(),
        location=location,
        host=host,
        frees=frees,
        evicts=evicts,
        is_usual=host is not None and is_logged and not (frees or evicts),
    )


def _has_gpus_to_leave(view: NodeView, assigned: Assignments) -> bool:
    """Whether a GPU that is out of use is assigned to a rank there, or claimed by a worker."""
    if view.node.gpus is None:
        return False
    ranks = assigned.gpu_ranks.get(view.node.name, ())
    taken = {generation.gpu_of(member) for _, generation, member in ranks}
    taken.update(fact.gpu for fact in (view.report.workers if view.report else ()))
    return bool(taken - {"", *(gpu.uuid for gpu in view.node.gpus if gpu.is_usable)})


def _move(node: Node, location: Location) -> LocateNode:
    names = ", ".join(f"{tier} {name}" for tier, name in zip(TIERS, location, strict=True) if name)
    reason = f"its labels name {names or 'no zone, rack or switch'}"
    return LocateNode(
        name=node.name, incarnation=node.incarnation, location=location, reason=reason
    )


def _host(view: NodeView, report: NodeReport, location: Location, assigned: Assignments) -> Host:
    node, name, jobs, places = view.node, view.node.name, assigned.jobs, assigned.places
    taken = assigned.used.get(name, 0) + leftover_workers(report, jobs, places)
    if released := assigned.released.get(name):
        taken += possible_workers(report, released, jobs)
    return Host(
        node=name,
        incarnation=node.incarnation,
        slots=node.slots,
        free=node.slots - taken,
        ready=report.ready,
        closed=view.status is NodeStatus.DRAINING,
        worker_protocol=report.worker_protocol,
        apart=report.reach.apart,
        location=location,
        gpus=gpu_pool(node.gpus, assigned.gpu_ranks.get(name, ()), report, jobs, places),
    )


def _share_gpus(nodes: Iterable[Node]) -> bool:
    uuids = [gpu.uuid for node in nodes for gpu in node.gpus or ()]
    return len(set(uuids)) < len(uuids)


def _with_gpus_divided(hosts: Sequence[Host]) -> tuple[Host, ...]:
    pools = divided(
        {one.node: one.gpus for one in hosts if one.gpus is not None},
        {one.node: one.free for one in hosts if not one.closed},
    )
    return tuple(replace(one, gpus=pools.get(one.node)) for one in hosts)


def _view(
    node: Node,
    seen: NodeFacts | None,
    sighting: NodeFirstSeen,
    now: Now,
    settings: ReconcilerSettings,
) -> NodeView:
    report = seen.report if seen else None
    fresh = now.monotonic_s - sighting.since_s < settings.settle_s
    status, reason = _next_status(node, seen, fresh)
    heard = report.incarnation if report else 0
    return NodeView(
        node=node,
        status=status,
        reason=reason,
        health=seen.health if seen else Health.SUSPECT,
        sighting=sighting,
        incarnation=max(node.incarnation, heard),
        report=report if heard == node.incarnation else None,
        returned=report if heard > node.incarnation else None,
    )


def _next_status(node: Node, seen: NodeFacts | None, fresh: bool) -> tuple[NodeStatus, str]:
    kept = (node.status, node.reason)
    if seen is None or node.status is NodeStatus.LEFT:
        return kept
    own = seen.report if seen.report and seen.report.incarnation == node.incarnation else None
    if seen.health is Health.LOST:
        # What was heard of an earlier incarnation says nothing about one that registered just now.
        unjudged = fresh and own is None
        known = node.status is NodeStatus.LOST
        return kept if unjudged or known else (NodeStatus.LOST, seen.reason)
    if node.status is NodeStatus.LOST and seen.health is Health.ALIVE and own:
        stays = not node.drained and not own.draining
        return (NodeStatus.ALIVE if stays else NodeStatus.DRAINING), _HEARD_AGAIN
    if node.status is NodeStatus.ALIVE and own and own.draining:
        return NodeStatus.DRAINING, _SHUTS_DOWN
    was_noticed = node.status is NodeStatus.DRAINING and node.reason in (_SHUTS_DOWN, _HEARD_AGAIN)
    if was_noticed and own and not own.draining and not node.drained:
        return NodeStatus.ALIVE, "its termination notice has ended"
    return kept


def _may_host(view: NodeView) -> bool:
    return (
        view.status in (NodeStatus.ALIVE, NodeStatus.DRAINING)
        and view.health is Health.ALIVE
        and view.report is not None
        and not view.report.draining
        and not view.leaving
        and view.report.reach.settled
        and not view.unfit
    )


def _awaited(view: NodeView, now: Now, settings: ReconcilerSettings) -> bool:
    if view.status is not NodeStatus.ALIVE or view.node.slots == 0:
        return False
    if view.report is not None and view.report.reach.settled:
        return False
    return now.monotonic_s - view.sighting.since_s < settings.settle_s


def _frees(view: NodeView, free_or_assigned: int) -> bool:
    return view.status is NodeStatus.ALIVE and not view.unfit and free_or_assigned < view.node.slots


def _may_return(view: NodeView, now: Now, settings: ReconcilerSettings) -> bool:
    if view.unfit:
        return False
    if view.status is NodeStatus.ALIVE:
        return True
    if view.status is not NodeStatus.LOST or view.node.drained:
        return False
    seen_lost_s = now.monotonic_s - view.sighting.status_since_s
    lost_s = max(seen_lost_s, now.wall_s - view.node.changed_at)
    return view.changed or lost_s < settings.return_wait_s
