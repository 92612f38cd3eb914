"""The survey of nodes in each reconciler pass: their status changes, and which are gone or can take work.

Pure; the first step of ``reconciler``. It merges each node's replicated state with the failure detector's verdict, so
that the rest of the turn sees the statuses as they will be once the changes are applied.

Few nodes change between turns, so a survey reuses the results of an earlier one where the inputs are identical.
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
from distroml.spec.node_labels import NODE_RANK_LABEL

_SHUTS_DOWN, _HEARD_AGAIN = "it is shutting down", "heard again"


class GoneNode(Struct, frozen=True):
    """A node that can no longer hold the ranks of a generation."""

    kind: FailureKind
    description: str
    """A phrase that follows the node's name, such as ``lost (silent for 3.1 s)``."""


class NodeView(Struct, frozen=True, gc=False, kw_only=True):
    """One node with its newest report, and the status that it will have after this reconciler pass."""

    node: Node
    status: NodeStatus
    reason: str
    health: Health
    sighting: NodeFirstSeen
    incarnation: int
    """The newest incarnation that is registered or has reported."""
    report: NodeReport | None
    """The newest report, if it comes from the registered incarnation."""
    returned: NodeReport | None = None
    """The report of a later incarnation, which has yet to register."""

    def holds(self, member: Member) -> bool:
        """Return whether a worker assigned to ``member.incarnation`` may still be running on the node.

        For a restarted agent that has not registered yet, its report decides. Otherwise the log and the report must
        agree, or some decisions would wait for a rank that others ignore.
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
        """Whether the node is shutting down or has a termination notice."""
        draining = self.report is not None and self.report.draining
        return (draining or self.notice_s is not None) and self.status is NodeStatus.DRAINING

    @property
    def notice_s(self) -> float | None:
        """The seconds left in the node's termination notice, if it has one."""
        return self.report.notice_s if self.report is not None else None

    @property
    def unfit(self) -> str:
        """Why no worker can be started there; empty if no problem is known."""
        return (self.report.unfit or self.report.broken) if self.report is not None else ""

    @property
    def inventory(self) -> Inventory:
        """The node's last reported labels, packages and secrets; empty if it has not reported."""
        report = self.report or self.returned
        return report.inventory if report else Inventory()

    @property
    def is_reporting(self) -> bool:
        """Whether the node has a current report, and is neither lost nor departed."""
        gone = self.status in (NodeStatus.LOST, NodeStatus.LEFT)
        return self.report is not None and not gone


class _Finding(Struct, frozen=True, gc=False, kw_only=True):
    """The cacheable survey result for one node, which does not depend on other nodes.

    Every report field that it uses must be covered by the revision or compared in ``_kept``.
    """

    view: NodeView
    revision: int
    """The revision of the report that this result was computed from."""
    job_ids: Set[str]
    """The jobs of the node's reported workers; a change to any of them invalidates this result."""
    location: Location
    host: Host | None
    frees: bool
    evicts: bool
    is_usual: bool
    """Whether the node takes work and has no health flags, evictions, exiting workers or pending changes."""


class _Basis(Struct, frozen=True, kw_only=True):
    """The intermediate results that the next survey can reuse."""

    findings: dict[str, _Finding] = {}
    assigned: Assignments = Assignments()
    nodes: Mapping[str, Node] = {}
    level: int = 0
    shares_gpus: bool = False
    """Whether several nodes list the same GPU."""


class Survey(Struct, frozen=True, kw_only=True):
    """The status and free capacity of all registered nodes in one reconciler pass, sorted by name."""

    views: dict[str, NodeView]
    hosts: tuple[Host, ...]
    unheard: tuple[str, ...]
    """Nodes whose first report or reachability results must arrive before anything is placed."""
    returning: dict[str, int]
    """Slots of nodes that cannot get work now but may be back soon."""
    freeing: tuple[str, ...] = ()
    """Nodes with unassigned slots that are not free yet, because workers are exiting or a report is late."""
    barred: dict[tuple[Needs, frozenset[str]], Barred] = {}
    """A per-turn cache for ``eligibility``, since hundreds of jobs share a few distinct needs."""
    locations: dict[str, Location] = {}
    """The location of each labeled node, as the log will record it after this reconciler pass."""
    evicting: frozenset[str] = frozenset()
    """The nodes on which some ranks may have to move; see ``to_move``."""
    marked: dict[str, HostFailures] = {}
    """The failure records of the nodes that health checks have flagged, or that are set aside for some jobs."""
    unusual: dict[str, NodeView] = {}
    """The subset of ``views`` that needs attention, omitting healthy nodes without pending changes."""
    pools: Mapping[str, Pool] = {}
    basis: _Basis = _Basis()

    def is_terminated(self, node: str) -> bool:
        """Return whether a pool has terminated this node's host or is doing so.

        The node stays registered while a job that last ran there is active.
        """
        pool = owning_pool(self.pools, node)
        return pool is not None and pool.hosts[node].status in GOING

    def location(self, node: str) -> Location:
        return self.locations.get(node, NOWHERE)

    def locations_of(self, members: Iterable[Member]) -> list[Location]:
        return [self.location(member.node) for member in members]

    @property
    def returning_slots(self) -> int:
        return sum(self.returning.values())

    @property
    def without_slots(self) -> list[str]:
        """The reason why each drained or unfit live node offers no slots."""
        drained = NodeStatus.DRAINING
        return [
            f"{name} cannot start workers ({view.unfit})" if view.unfit else f"{name} is drained"
            for name, view in self.unusual.items()
            if view.node.slots and view.is_reporting and (view.unfit or view.status is drained)
        ]

    def changes(self) -> list[SetNodeStatus | LocateNode]:
        """Return the commands that record the nodes' new statuses and locations."""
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
        """Return why a member's node can no longer run it, or None if it can.

        With ``may_move``, a node that is shutting down remains usable until the planned change is made. A broken node
        counts as gone only for a rank that is still ``starting``.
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
        """Return whether a rank should move to another node or GPU as soon as there is capacity."""
        if member.node not in self.evicting:
            return False
        if self.views[member.node].status is NodeStatus.DRAINING:
            return True
        # A script would have to start again, and has no checks that could have blamed the host.
        if job.spec.script is None and member.node in self.faulty_for(job):
            return True
        return self.is_out_of_use(job, member.node, self.gpu_of(job, member))

    def faulty_for(self, job: Job) -> list[str]:
        """Return the nodes that are set aside for a job because they computed wrong results."""
        return [
            name
            for name, failures in self.marked.items()
            if failures.is_faulty_for(job.project, job.job_id)
        ]

    def slow_for(self, project: str, wall_s: float) -> list[str]:
        """Return the nodes that have recently slowed down a project's jobs."""
        return [
            name for name, failures in self.marked.items() if failures.is_slow_for(project, wall_s)
        ]

    def gpu_of(self, job: Job, member: Member) -> str:
        """Return a rank's GPU: the assigned one, or the one it took before the node's GPUs were known."""
        view, generation = self.views.get(member.node), job.generation
        if generation is None or not job.spec.is_given_gpus:
            return ""
        facts = view.report.workers if view and view.report else ()
        place = (job.run_id, generation.number, member.rank)
        claimed = (fact.gpu for fact in facts if (fact.run_id, fact.generation, fact.rank) == place)
        return generation.gpu_of(member) or next(claimed, "")

    def is_out_of_use(self, job: Job, node: str, uuid: str) -> bool:
        """Return whether a GPU is drained, broken, missing or set aside for the job.

        The result is False if ``uuid`` is empty or the node's GPUs are unknown.
        """
        view = self.views.get(node)
        if not uuid or view is None or view.node.gpus is None:
            return False
        gpu = view.node.gpu(uuid)
        return gpu is None or not gpu.is_usable or uuid in job.health.faulty_gpus

    def worker_protocol(self, members: Iterable[Member]) -> int | None:
        """Return the members' worker version, or None if none of their nodes has a current report."""
        views = (self.views.get(member.node) for member in members)
        return next((view.report.worker_protocol for view in views if view and view.report), None)

    def has_other_workers(self, version: int) -> bool:
        """Return whether any node reports a worker version other than ``version``."""
        reports = (view.report for view in self.views.values())
        return any(report is not None and report.worker_protocol != version for report in reports)

    def suspects(self, members: tuple[Member, ...]) -> bool:
        """Return whether any member's node is SUSPECT."""
        views = [self.views[m.node] for m in members if m.node in self.views]
        return any(view.health is Health.SUSPECT for view in views)


def survey(
    state: ClusterState,
    facts: Facts,
    now: Now,
    settings: ReconcilerSettings,
    earlier: Survey | None = None,
) -> Survey:
    """Compute the status and free capacity of every registered node.

    An ``earlier`` survey, of any state, saves time without changing the result.
    """
    before = earlier.basis if earlier and earlier.basis.level == state.level else _Basis()
    assigned, changed = assignments_of(state, before.assigned)
    has_same_nodes, locates = state.nodes is before.nodes, levels.knows(state.level, LocateNode)
    findings = {}
    for name in before.findings if has_same_nodes else sorted(state.nodes):
        node, seen, finding = state.nodes[name], facts.nodes.get(name), before.findings.get(name)
        finding = (
            _kept(finding, seen, assigned)
            if finding and seen and _is_untouched(finding, node, facts, changed)
            else None
        )
        if finding is None:
            view = _view(node, seen, node_sighting_of(node, facts), now, settings)
            finding = _finding(view, seen.revision if seen else 0, assigned, locates)
        findings[name] = finding
    shares_gpus = before.shares_gpus if has_same_nodes else _share_gpus(state.nodes.values())
    hosts = [finding.host for finding in findings.values() if finding.host is not None]
    unusual = {name: finding for name, finding in findings.items() if not finding.is_usual}
    absent = {
        name: finding.view
        for name, finding in unusual.items()
        if not finding.host or finding.host.closed
    }
    return Survey(
        views={name: finding.view for name, finding in findings.items()},
        hosts=_with_gpus_divided(hosts) if shares_gpus else tuple(hosts),
        locations={
            n: finding.location for n, finding in findings.items() if finding.location != NOWHERE
        },
        unheard=tuple(n for n, v in absent.items() if _awaited(v, now, settings)),
        returning={n: v.node.slots for n, v in absent.items() if _may_return(v, now, settings)},
        freeing=tuple(name for name, finding in unusual.items() if finding.frees),
        evicting=frozenset(name for name, finding in unusual.items() if finding.evicts),
        marked={
            name: failures
            for name, finding in unusual.items()
            if (failures := finding.view.node.failures).is_marked
        },
        unusual={name: finding.view for name, finding in unusual.items()},
        pools=state.pools,
        basis=_Basis(
            findings=findings,
            assigned=assigned,
            nodes=state.nodes,
            level=state.level,
            shares_gpus=shares_gpus,
        ),
    )


def _is_untouched(finding: _Finding, node: Node, facts: Facts, changed: Changed) -> bool:
    """Return whether a node and its jobs are unchanged in the log since ``finding`` was computed."""
    return (
        node is finding.view.node
        and facts.node_sightings.get(node.name) is finding.view.sighting
        and node.name not in changed.nodes
        and (not changed.job_ids or changed.job_ids.isdisjoint(finding.job_ids))
    )


def _kept(finding: _Finding, seen: NodeFacts, assigned: Assignments) -> _Finding | None:
    """Return ``finding`` updated with the node's newest report, or None if it must be recomputed."""
    view, old, new = finding.view, finding.view.report, seen.report
    # The result for a lost node depends on the time.
    if seen.health is not view.health or seen.health is Health.LOST or not old or not new:
        return None
    if new is old:
        return finding
    is_alike = (
        seen.revision == finding.revision != 0
        # The rest is what a revision does not cover.
        and new.worker_protocol == old.worker_protocol
        and new.inventory.labels == old.inventory.labels
        and (new.applied_index == old.applied_index or new.node not in assigned.released)
        and (not view.node.gpus or confirm_the_same(view.node.gpus, old, new))
    )
    return replace(finding, view=replace(view, report=new)) if is_alike else None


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
    """Return whether a rank or worker on this node has a GPU that is out of use."""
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
        node_rank=report.inventory.labels.get(NODE_RANK_LABEL, ""),
        gpus=gpu_pool(node.gpus, assigned.gpu_ranks.get(name, ()), report, jobs, places),
    )


def _share_gpus(nodes: Iterable[Node]) -> bool:
    uuids = [gpu.uuid for node in nodes for gpu in node.gpus or ()]
    return len(set(uuids)) < len(uuids)


def _with_gpus_divided(hosts: Sequence[Host]) -> tuple[Host, ...]:
    pools = divided(
        {host.node: host.gpus for host in hosts if host.gpus is not None},
        {host.node: host.free for host in hosts if not host.closed},
    )
    return tuple(replace(host, gpus=pools.get(host.node)) for host in hosts)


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
    unchanged = (node.status, node.reason)
    if seen is None or node.status is NodeStatus.LEFT:
        return unchanged
    report = seen.report if seen.report and seen.report.incarnation == node.incarnation else None
    if seen.health is Health.LOST:
        # An earlier incarnation's silence says nothing about one that has just registered.
        unjudged = fresh and report is None
        known = node.status is NodeStatus.LOST
        return unchanged if unjudged or known else (NodeStatus.LOST, seen.reason)
    if node.status is NodeStatus.LOST and seen.health is Health.ALIVE and report:
        stays = not node.drained and not report.draining
        return (NodeStatus.ALIVE if stays else NodeStatus.DRAINING), _HEARD_AGAIN
    if node.status is NodeStatus.ALIVE and report and report.draining:
        return NodeStatus.DRAINING, _SHUTS_DOWN
    was_noticed = node.status is NodeStatus.DRAINING and node.reason in (_SHUTS_DOWN, _HEARD_AGAIN)
    if was_noticed and report and not report.draining and not node.drained:
        return NodeStatus.ALIVE, "its termination notice has ended"
    return unchanged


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
