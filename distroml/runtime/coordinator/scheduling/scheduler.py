"""Gang scheduling, with a strict queue per project and weighted fair sharing between projects.

Pure; ``reconciler`` calls it with one ``Request`` per waiting job and one ``Host`` per available node. A project's
queue (its *line*) is ordered by priority, then recovering jobs first, then submission. The next job is the head of the
project with the fewest slots per weight on the nodes that this job can use. For a GPU job, the project's fraction of
all GPUs counts instead if it is larger (dominant resource fairness).

The first job that finds too few slots blocks all queues on its nodes; otherwise a large job would starve. As other
projects' jobs finish, their usage drops, which would give them the turn. A job for which slots were reserved therefore
gets a claim (``ClusterState.claims``), and holds its turn until it starts.

A job that waits for GPUs reserves only one slot per free GPU against CPU jobs, since busy GPUs are released together
with their slots.

A job that waits for its own project's jobs, for example under a quota, blocks only its own queue. A job that exceeds
its ``Capacity`` or its quota is skipped, since waiting would not help.

Finally, jobs with a time limit fill the remaining slots where that delays no waiting job (``backfill``). They count
against quotas, but do not affect the order of turns.
"""

from __future__ import annotations

import heapq
import math
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Mapping, Sequence
from fractions import Fraction
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.accounting.usage import Usage, exceeded
from distroml.model.projects import Project
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed, named
from distroml.runtime.coordinator.gpu_allocation.reasons import out_of_use
from distroml.runtime.coordinator.scheduling.backfill import (
    MAX_ATTEMPTS,
    MAX_WAITERS,
    StartEstimate,
    Tenure,
)
from distroml.runtime.coordinator.scheduling.capacity import Capacities
from distroml.runtime.coordinator.scheduling.fair_share import Tenant, fair_gpu_shares, fair_shares
from distroml.runtime.coordinator.scheduling.pending_reason import (
    TO_SPREAD,
    Obstacle,
    WaitKind,
    absent,
    beside_lost_gpu,
    need,
    no_node_holds,
    offer,
    remedy,
)
from distroml.runtime.coordinator.scheduling.placement import (
    Placement,
    Request,
    place_gpu_spares,
    place_in_one_pool,
    place_with_gpus,
    without,
)
from distroml.runtime.coordinator.scheduling.topology.connectivity import (
    connectivity_reason,
    reachable_from,
)
from distroml.runtime.coordinator.scheduling.topology.free_slots import Pools, pools_of
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.reasons import (
    condition,
    never_fits,
    scattered,
)
from distroml.runtime.coordinator.scheduling.topology.versions import of_version, shortage
from distroml.runtime.coordinator.scheduling.topology.wishes import most_ranks

FOREIGN: Final = "a job of another project"
"""The anonymous description of another project's job in messages."""
_TOO_LARGE: Final = Obstacle(WaitKind.TOO_LARGE)
_TurnOrder = tuple[bool, bool, float, float, float, int, str]


class Head(Struct, frozen=True, kw_only=True):
    """The waiting job that blocks its project's queue."""

    request: Request
    by_quota: bool = False
    behind: bool = False
    """Whether a job of another project has priority for the free slots."""


class Schedule(Struct, frozen=True, kw_only=True):
    """The result of a scheduling pass: placements of starting jobs, and why the others wait.

    Both are in queue order.
    """

    placements: dict[str, Placement]
    waiting: dict[str, str]
    obstacles: dict[str, Obstacle] = {}
    """The machine-readable status of starting and waiting jobs, in the order they were served."""
    held: dict[str, Placement] = {}
    """The slots reserved for jobs that wait for something else, such as the end of a backoff."""
    left: dict[str, Host] = {}
    """The capacity that remains free for running jobs to grow into."""
    blocked: frozenset[str] = frozenset()
    """The nodes on which a job is waiting for slots; running jobs may not grow into them."""
    claiming: tuple[str, ...] = ()
    """The jobs that, from this pass on, keep their position ahead of other projects until they start."""
    heads: dict[str, Head] = {}
    """The blocking job of each project, in queue order."""
    tenants: dict[str, Tenant] = {}
    """Each project's usage, including the jobs that start now."""
    shares: dict[str, Fraction] = {}
    gpu_shares: dict[str, Fraction] = {}
    """Each project's fair share of GPUs; empty if no GPUs are known."""
    is_partial: bool = False
    """Whether the pass stopped early, so that unserved jobs may still need what is ``left``."""

    def may_grow(self, project: str) -> bool:
        """Return whether a project's running jobs may grow without taking capacity from waiting jobs."""
        tenant = self.tenants[project]
        none_may_start = exceeded(tenant.quota, Usage(running_jobs=1), tenant.used)
        is_open = len(self.blocked) < len(self.left)
        head = self.heads.get(project)
        return is_open and (head is None or (bool(none_may_start) and not head.request.nominated))


def schedule(
    requests: Iterable[Request],
    hosts: Iterable[Host],
    tenants: Mapping[str, Tenant] | None = None,
    *,
    returning_slots: int = 0,
    unfit: Sequence[str] = (),
    tenures: Sequence[Tenure] = (),
    most_starts: float = math.inf,
) -> Schedule:
    """Place waiting jobs on hosts in queue order, and explain why the remaining jobs wait.

    Args:
        requests: the waiting jobs, in any order.
        hosts: the available nodes, in any order.
        tenants: each project's quota and usage. A missing project has no quota and uses nothing.
        returning_slots: the slots of recently lost nodes. Nothing is placed on them, but a job that fits only with them
            keeps its position in the queue.
        unfit: the reason for each node that offers no slots.
        tenures: the slots and remaining time of the running jobs, for backfill.
        most_starts: the number of starts after which the remaining jobs wait for the next pass.
    """
    lines: defaultdict[str, deque[Request]] = defaultdict(deque)
    queue = sorted(requests, key=line_order)
    if len(tenants or ()) > 1:
        # A run that recovers counts against its project's share. Behind a higher job it would lose its slots to other
        # projects and still count, so that neither of the two might ever start.
        queue.sort(key=lambda request: not request.recovering)
    for request in queue:
        lines[request.project].append(request)
    known = {name: Tenant(project=Project(name=name)) for name in lines} | dict(tenants or {})
    serving = _Pass(hosts, known, lines, returning_slots, unfit, tenures)
    turns: list[_TurnOrder] = []

    def line_up(line: deque[Request]) -> None:
        # Skip jobs that cannot start, so that they do not determine their project's position.
        while line and serving.passes_over(line[0]):
            serving.serve(line.popleft())
        if line:
            heapq.heappush(turns, serving.turn_order(line[0]))

    for line in lines.values():
        line_up(line)
    while turns:
        if serving.starts >= most_starts:
            return _cut_short(
                serving.finish(), [request for line in lines.values() for request in line]
            )
        line = lines[heapq.heappop(turns)[-1]]
        serving.serve(line.popleft())
        line_up(line)
    serving.fill_gaps()
    return serving.finish()


def _cut_short(plan: Schedule, unserved: Sequence[Request]) -> Schedule:
    job_ids = [request.job_id for request in unserved]
    return replace(
        plan,
        waiting=plan.waiting | dict.fromkeys(job_ids, "the jobs ahead of it are starting"),
        obstacles=plan.obstacles | dict.fromkeys(job_ids, Obstacle(WaitKind.FAR_BEHIND)),
        is_partial=True,
    )


def line_order(request: Request) -> tuple[int, bool, int, str]:
    """Return a request's sort key within its project: priority, then recovery, then submission."""
    return (-request.priority, not request.recovering, request.submit_index, request.job_id)


def _without_gpu_slots(host: Host) -> Host:
    reserved = len(host.gpus.free(GpuNeed())) if host.gpus else 0
    return replace(host, free=host.free - reserved)


class _Pass:
    """The state of one scheduling pass: the remaining capacity and the decisions made so far."""

    def __init__(
        self,
        hosts: Iterable[Host],
        tenants: Mapping[str, Tenant],
        lines: Mapping[str, Sequence[Request]],
        returning_slots: int,
        unfit: Sequence[str],
        tenures: Sequence[Tenure],
    ) -> None:
        self.tenants = dict(tenants)
        self._left = {host.node: host for host in hosts}
        self._capacities = Capacities(list(self._left.values()), returning_slots)
        self._pools = Pools()
        self._slots = sum(host.slots for host in self._left.values())
        self._offers: dict[tuple[frozenset[str], GpuNeed | None], str] = {}
        self._absent = absent(unfit)
        self._knows_gpus = any(host.gpus for host in self._left.values())
        possible = {
            name: [request for request in line if self._fits(request)]
            for name, line in lines.items()
        }
        self._shares = fair_shares(self._capacities.whole.slots, tenants, possible)
        self._gpus = sum(
            min(host.slots, len(host.gpus.suitable(GpuNeed())))
            for host in self._left.values()
            if host.gpus and not host.closed
        )
        self._gpu_shares = fair_gpu_shares(self._gpus, tenants, possible) if self._gpus else {}
        self._contested = len(lines) > 1
        self._unserved = {request.job_id for line in possible.values() for request in line}
        self._starting: list[tuple[Request, Placement]] = []
        self._waiting: dict[str, str] = {}
        self._obstacles: dict[str, Obstacle] = {}
        self._heads: dict[str, Head] = {}
        self._ranks: dict[str, Counter[str]] = {}
        self._blocked: frozenset[str] = frozenset()
        self._blockers: dict[str, frozenset[str]] = {}
        """The nodes blocked by each waiting job."""
        self._blocked_lines: defaultdict[str, frozenset[str]] = defaultdict(frozenset)
        """The nodes that each project's waiting jobs block for the jobs behind them."""
        self._keeping: list[tuple[Request, frozenset[str]]] = []
        """Jobs that block all queues, each with the nodes where it is first and slots are free."""
        self._claiming: dict[str, None] = {}
        self._gpus_awaited: frozenset[str] = frozenset()
        self._slots_awaited: frozenset[str] = frozenset()
        """The nodes on which jobs of any project wait for GPUs, and those on which they wait for slots."""
        self._returning_slots, self._tenures = returning_slots, tenures
        self._placed: list[tuple[Request, Placement]] = []
        """The jobs that start now or have slots reserved, with their placements."""
        self._waiters: list[tuple[Request, frozenset[str]]] = []
        """Jobs that found too few slots, each with the nodes on which no other job was ahead of it."""
        self._outlooks: dict[str, StartEstimate] = {}
        self._candidates: list[Request] = []
        """Jobs that wait behind others and are eligible for backfill."""

    @property
    def starts(self) -> int:
        return len(self._starting)

    def passes_over(self, request: Request) -> bool:
        """Return whether a job is skipped because it could not start even in an empty cluster."""
        return not self._fits(request) or bool(self._skipped(request))

    def turn_order(self, first: Request) -> _TurnOrder:
        """Return the sort key that decides which project's first job is served next.

        Recoveries come first, so that a failure costs a project no slots. Jobs for which slots were freed or reserved
        follow, and then the least loaded project.
        """
        tenant = self.tenants[first.project]
        return (
            not first.recovering,
            not first.nominated,
            tenant.claim_place if self._has_claim(first) else math.inf,
            self._load_beside(first) / tenant.project.weight,
            tenant.debt,
            first.submit_index,
            first.project,
        )

    def serve(self, request: Request) -> None:
        """Place the next job, or note why it waits."""
        self._unserved.discard(request.job_id)
        self._obstacles[request.job_id] = _TOO_LARGE  # the default; the checks below overwrite it
        reason = (
            self._skipped(request)
            or self._in_line(request)
            or self._over_quota(request)
            or self._place(request)
        )
        if reason:
            self._waiting[request.job_id] = reason
            is_behind = self._obstacles[request.job_id].kind is WaitKind.BEHIND
            if is_behind and request.backfill_s < math.inf:
                self._candidates.append(request)

    def fill_gaps(self) -> None:
        """Backfill the eligible jobs that will finish before the jobs ahead of them can start."""
        attempts, free = MAX_ATTEMPTS, self._free_nodes() if self._candidates else {}
        for request in self._candidates:
            if attempts <= 0 or not free:
                return
            head, tenant = self._heads.get(request.project), self._after_waiters(request)
            over_quota = exceeded(tenant.quota, request.usage(request.least), tenant.used)
            if over_quota or (head and head.by_quota):
                continue
            nodes = self._gap_for(request, frozenset(free))
            if sum(free[node] for node in nodes) < request.least:
                continue
            placed = self._among(self._capped(request, tenant), nodes)
            if placed is None:
                attempts -= 1
            elif not self._take(request, replace(placed, out_of_turn=True)):
                del self._waiting[request.job_id]
                if head and head.request is request:
                    del self._heads[request.project]
            free = self._free_nodes()

    def finish(self) -> Schedule:
        """Place the starting jobs' spares in the remaining slots, and return the schedule."""
        placements: dict[str, Placement] = {}
        for request, placed in self._starting:
            if not request.spares:
                placements[request.job_id] = placed
                continue
            tenant, version = (
                self.tenants[request.project],
                self._left[placed.members[0].node].worker_protocol,
            )
            hosts = reachable_from(
                of_version(self._left, version), (member.node for member in placed.members)
            )
            if request.one_node:
                hosts = {placed.members[0].node: self._left[placed.members[0].node]}
            hosts = {node: host for node, host in hosts.items() if node not in request.barred}
            wanted = tenant.spares_allowed(request.spares, gpus=request.gpus)
            spare_need = self._need_of_spares(request, placed)
            ranks = [self._left[member.node].location for member in placed.members]
            spares, gpus = place_gpu_spares(
                wanted, len(ranks), hosts, spare_need, request.wish, ranks
            )
            self._left = without(self._left, spares, gpus)
            self.tenants[request.project] = tenant.with_spares(len(spares), gpus=request.gpus)
            placements[request.job_id] = placed.with_spares(spares, gpus)
        return Schedule(
            placements=placements,
            waiting=self._waiting,
            obstacles=self._obstacles,
            held={
                request.job_id: kept
                for request, kept in self._placed
                if request.job_id not in placements
            },
            left=self._left,
            blocked=self._blocked,
            claiming=tuple(self._claiming),
            heads=self._heads,
            tenants=self.tenants,
            shares=self._shares,
            gpu_shares=self._gpu_shares,
        )

    def _need_of_spares(self, request: Request, placed: Placement) -> GpuNeed | None:
        if request.need is None:
            return None
        pools = (self._left[node].gpus for node in {member.node for member in placed.members})
        gpus = (gpu for pool in pools if pool for gpu in pool.gpus if gpu.uuid in placed.gpus)
        models = {gpu.device.model for gpu in gpus}
        model = models.pop() if len(models) == 1 else request.need.model
        return replace(request.need, model=model, kept=frozenset())

    # Each of these returns why the job waits, or nothing.

    def _skipped(self, request: Request) -> str:
        tenant = self.tenants[request.project]
        if tenant.full and not request.recovering:
            self._obstacles[request.job_id] = Obstacle(WaitKind.STORAGE)
            return f"project '{request.project}' stores all that its quota allows; remove checkpoints, free those of removed jobs ('distroml checkpoint leftovers'), or have the quota raised"
        if limit := exceeded(tenant.quota, request.usage(request.least)):
            return (
                f"it needs more than the quota of project '{request.project}', which is {limit} now"
            )
        return ""

    def _in_line(self, request: Request) -> str:
        head = self._heads.get(request.project)
        # A job that recovers holds its part of the quota, so the head may be waiting for it to end.
        if head is None or (head.by_quota and request.recovering):
            return ""
        if request.barred and not self._fits(request):
            return ""
        # It may pass on nodes that those ahead of it cannot use, as long as it leaves the head its part of the quota.
        if not head.by_quota and (
            self._capacities.of(request).nodes - self._blocked_lines[request.project]
            or self._beside_gpu_jobs(request)
        ):
            tenant = self._after_head(request)
            if not exceeded(tenant.quota, request.usage(request.least), tenant.used):
                return ""
        if self._fits(request):
            self._obstacles[request.job_id] = Obstacle(WaitKind.BEHIND, head.request.job_id)
        return self._short_of_slots(request, f"ahead of it: {head.request.job_id}")

    def _over_quota(self, request: Request) -> str:
        tenant = self.tenants[request.project]
        limit = exceeded(tenant.quota, request.usage(request.least), tenant.used)
        if not limit:
            return ""
        if too_large := self._too_large(request):
            return too_large
        self._hold_up(request, by_quota=True)
        self._obstacles[request.job_id] = Obstacle(WaitKind.QUOTA)
        return f"project '{request.project}' has a quota of {limit}, and its other jobs leave too little of that"

    def _place(self, request: Request) -> str:
        capacity = self._capacities.of(request)
        blocked = self._blocked | self._blocked_lines[request.project]
        nodes = capacity.nodes - blocked if blocked else capacity.nodes
        placed = None
        beside = self._beside_gpu_jobs(request) - nodes
        has_room = beside or any(self._left[node].free > 0 for node in nodes)
        if has_room and request.least <= self._slots:
            placed = self._among(self._capped(request, self._after_head(request)), nodes, beside)
        if placed is not None:
            return self._take(request, placed)
        if too_large := self._too_large(request):
            return too_large
        if nodes or beside:
            self._waiters.append((request, nodes | beside))
        return self._wait_for_slots(request)

    def _among(
        self, request: Request, nodes: frozenset[str], beside: frozenset[str] = frozenset()
    ) -> Placement | None:
        """Place a job on ``nodes`` and in those slots of ``beside`` that are not reserved for GPUs."""
        groups = self._capacities.of(request).groups
        if request.need is None and not beside:
            return place_in_one_pool(request, self._pools.among(self._left, nodes, groups))
        hosts = [host for host in self._left.values() if host.node in nodes]
        hosts += (_without_gpu_slots(self._left[node]) for node in sorted(beside))
        if request.need is None:
            return place_in_one_pool(request, pools_of(hosts, groups))
        return place_with_gpus(request, hosts, groups, self._capacities.by_model(request))

    def _take(self, request: Request, placed: Placement) -> str:
        self._placed.append((request, placed))
        self._left = without(self._left, placed.members, placed.gpus)
        nodes = [member.node for member in placed.members]
        self._pools.note_taken(nodes)
        for node in set(nodes) if request.named_gpus else ():
            if (pool := self._left[node].gpus) is not None:
                taken = pool.without(named(pool.gpus, request.named_gpus))
                self._left[node] = replace(self._left[node], gpus=taken)
        self._offers.clear()
        more = request.usage(len(placed.members))
        self.tenants[request.project] = self.tenants[request.project].using(more)
        self._ranks_of(request.project).update(nodes)
        head = self._heads.get(request.project)
        # Each start moves the project back among projects, so without a claim a head that its own project's jobs
        # overtake would starve.
        is_passed = self._contested and not placed.out_of_turn
        if head and is_passed and not head.by_quota and not self._used_beside(head.request):
            self._claim(head.request)
        is_short = len(placed.members) < request.workers
        all_new = len(placed.joining) == len(placed.members)
        moves = request.moves_as_a_whole and bool(request.survivors) and all_new
        held = request.held or (request.held_if_short if is_short or moves else "")
        self._obstacles[request.job_id] = Obstacle(WaitKind.HELD if held else WaitKind.STARTING)
        if not held:
            self._starting.append((request, placed))
        return held

    def _too_large(self, request: Request) -> str:
        if self._fits(request):
            return ""
        capacity = self._capacities.of(request)
        if request.one_node and capacity.largest_node:
            advice = no_node_holds(request.least, capacity.largest_node)
            return self._short_of_slots(request, self._absent, advice)
        if request.requirement and capacity.most:
            return self._short_of_slots(request, self._absent, never_fits(capacity.most))
        if request.one_node or request.least > capacity.slots:
            advice = "" if request.barred_why else remedy(request.least)
            return self._short_of_slots(request, self._absent or advice)
        return self._short_of_slots(
            request, self._absent, "more than nodes offer that reach each other"
        )

    def _wait_for_slots(self, request: Request) -> str:
        capacity = self._capacities.of(request)
        known = frozenset(node for node in capacity.nodes if request.need and self._left[node].gpus)
        self._gpus_awaited |= known
        self._slots_awaited |= capacity.nodes - known
        for keeper, nodes in self._keeping:
            if keeper.project != request.project and nodes & capacity.nodes:
                self._claim(keeper)
        head = self._heads.get(request.project)
        if head and not head.by_quota and capacity.nodes & self._blocked_lines[request.project]:
            self._blocked_lines[request.project] |= capacity.nodes
            self._obstacles[request.job_id] = Obstacle(WaitKind.BEHIND, head.request.job_id)
            return self._short_of_slots(request, f"ahead of it: {head.request.job_id}")
        if self._hold_up(request).behind:
            ahead = next(key for key, nodes in self._blockers.items() if nodes & capacity.nodes)
            self._obstacles[request.job_id] = Obstacle(WaitKind.BEHIND, ahead)
            return self._short_of_slots(request, f"ahead of it: {FOREIGN}")
        self._obstacles[request.job_id] = Obstacle(WaitKind.SLOTS, nodes=capacity.nodes)
        hosts = self._allowed(request)
        if request.one_node:
            free = sum(max(0, host.free) for host in hosts if not host.closed)
            advice = TO_SPREAD if free >= request.least else ""
            return self._short_of_slots(request, self._absent, request.held, advice)
        versions = shortage(request.least, hosts)
        apart = connectivity_reason(request.least, hosts, capacity.groups)
        models = self._of_several_models(request)
        domains = scattered(request.requirement, request.least, hosts)
        return self._short_of_slots(
            request, self._absent, domains, versions, apart, models, request.held
        )

    def _of_several_models(self, request: Request) -> str:
        if request.need is None or len(self._capacities.by_model(request)) < 2:
            return ""
        return "all must be of one model"

    def _short_of_slots(self, request: Request, *more: str) -> str:
        noun = "GPU" if request.need and self._knows_gpus else "slot"
        needs = need(request.least, request.workers, one_node=request.one_node, noun=noun)
        needs += condition(request.requirement)
        key = (request.barred, request.need)
        if key not in self._offers:
            self._offers[key] = self._offer(request)
        return "; ".join(filter(None, (needs, self._offers[key], request.barred_why, *more)))

    def _offer(self, request: Request) -> str:
        hosts, wanted = self._allowed(request), request.need
        if wanted is None:
            return offer(hosts)
        pools = [(host, host.gpus) for host in hosts if host.gpus and not host.closed]
        idle = sum(len(pool.free(wanted)) - max(0, host.free) for host, pool in pools)
        no_slot = f"{idle} more would be, but for lack of slots" if idle else ""
        unusable = out_of_use(wanted, [gpu for _, pool in pools for gpu in pool.gpus])
        lost = beside_lost_gpu([host.node for host, pool in pools if pool.is_closed_to(wanted)])
        return "; ".join(filter(None, (offer(hosts), no_slot, unusable, lost)))

    # What a job that waits does to the others.

    def _hold_up(self, request: Request, *, by_quota: bool = False) -> Head:
        """Block the job's queue on its nodes, and other projects' too if their slots could let it start."""
        tenant, nodes = self.tenants[request.project], self._capacities.of(request).nodes
        head = Head(request=request, by_quota=by_quota, behind=bool(nodes & self._blocked))
        if not by_quota:
            self._blocked_lines[request.project] |= nodes
        if request.project in self._heads and not request.recovering:
            return head  # it has passed the head, and holds up other projects once that has started
        self._heads[request.project] = head
        is_due = request.recovering or (request.nominated and tenant.releasing)
        if is_due or not (by_quota or self._waits_for_own(request)):
            first = (self._left[node].with_gpus(request.need) for node in nodes - self._blocked)
            filled = {node for other in self.tenants.values() for node in other.filled}
            kept = (host for host in first if host.free > 0 or host.node in filled)
            free = frozenset(host.node for host in kept if not host.closed)
            self._keeping += [(request, free)] if free else []
            self._blocked |= nodes
            self._blockers[request.job_id] = nodes
        return head

    def _claim(self, request: Request) -> None:
        if not request.recovering and not self._has_claim(request):
            self._claiming[request.job_id] = None

    def _has_claim(self, request: Request) -> bool:
        """Return whether a job may use the queue position that one of its project's jobs has claimed.

        The claiming job always may. A higher-priority job may only within the project's fair share.
        """
        tenant = self.tenants[request.project]
        if tenant.claim == request.job_id:
            return True
        is_fair = tenant.used.slots + request.least <= self._shares[request.project]
        if request.need and self._gpu_shares:
            is_fair &= tenant.used.gpus + request.least <= self._gpu_shares[request.project]
        return is_fair and tenant.claim in self._unserved

    def _waits_for_own(self, request: Request) -> bool:
        """Return whether a job cannot start until other jobs of its own project finish."""
        capacity = self._capacities.of(request)
        used = self.tenants[request.project].used_in_turn
        most = used.gpus if request.need and self._knows_gpus else math.inf
        if not request.one_node and request.requirement is None:
            return min(most, self._used_beside(request)) + request.least > capacity.slots
        own = self._ranks_of(request.project)
        hosts = (self._left[node].with_gpus(request.need) for node in capacity.nodes)
        if wish := request.requirement:
            left = (
                replace(host, free=host.slots - int(min(most, own[host.node]))) for host in hosts
            )
            return most_ranks(wish, left) < request.least
        return all(
            host.closed or host.slots - min(most, own[host.node]) < request.least for host in hosts
        )

    # Starting out of turn.

    def _free_nodes(self) -> dict[str, int]:
        return {
            host.node: host.free
            for host in self._left.values()
            if host.free > 0 and not host.closed
        }

    def _gap_for(self, request: Request, free: frozenset[str]) -> frozenset[str]:
        """Return the ``free`` nodes that no waiting job needs before this job would finish."""
        nodes = free & self._capacities.of(request).nodes
        for place, (waiter, awaited) in enumerate(self._waiters):
            if waiter is request or nodes.isdisjoint(awaited):
                continue
            if place >= MAX_WAITERS or not self._outlook(waiter).leaves(request.backfill_s):
                nodes -= awaited
        return nodes

    def _outlook(self, waiter: Request) -> StartEstimate:
        if waiter.job_id not in self._outlooks:
            starting = (
                Tenure(
                    project=request.project,
                    priority=request.priority,
                    nodes=[member.node for member in placed.members],
                    gpus=placed.gpus,
                    left_s=request.left_s,
                )
                for request, placed in self._placed
            )
            safe = (
                tenure
                for tenure in (*self._tenures, *starting)
                if not self._may_yield(tenure, waiter)
            )
            hosts = (self._left[node] for node in self._capacities.of(waiter).nodes)
            self._outlooks[waiter.job_id] = StartEstimate(
                waiter, hosts, safe, self._returning_slots
            )
        return self._outlooks[waiter.job_id]

    def _may_yield(self, running: Tenure, waiter: Request) -> bool:
        """Return whether a running job could be preempted for ``waiter`` before its time limit."""
        tenant = self.tenants[running.project]
        if running.project == waiter.project:
            return tenant.project.preemption.by_priority and running.priority < waiter.priority
        gpu_share = self._gpu_shares.get(running.project, math.inf)
        is_above = tenant.used.slots > self._shares[running.project] or tenant.used.gpus > gpu_share
        return tenant.project.preemption.over_share and is_above

    def _after_waiters(self, request: Request) -> Tenant:
        """Return the project's usage as it will be once its other jobs that are due have started."""
        head = self._heads.get(request.project)
        ahead = [*(waiter for waiter, _ in self._waiters), *([head.request] if head else [])]
        tenant = self.tenants[request.project]
        for other in {other.job_id: other for other in ahead if other is not request}.values():
            if other.project == request.project and other.job_id in self._waiting:
                tenant = tenant.using(other.usage(other.least))
        return tenant

    # What there is for a job.

    def _fits(self, request: Request) -> bool:
        return request.least <= self._capacities.of(request).most

    def _allowed(self, request: Request) -> list[Host]:
        hosts = [host for host in self._left.values() if host.node not in request.barred]
        return [host.with_gpus(request.need) for host in hosts] if request.need else hosts

    def _beside_gpu_jobs(self, request: Request) -> frozenset[str]:
        """Return the nodes where a CPU job may overtake, because all jobs waiting there need GPUs."""
        if request.gpus or not self._gpus_awaited:
            return frozenset()
        return self._capacities.of(request).nodes & self._gpus_awaited - self._slots_awaited

    def _used_beside(self, request: Request) -> int:
        """Count the slots that the job's project uses on nodes that the job can use."""
        used = self.tenants[request.project].used_in_turn.slots
        others = self._capacities.of(request).others
        if not others:
            return used
        own = self._ranks_of(request.project)
        return max(0, used - sum(count for node, count in own.items() if node in others))

    def _load_beside(self, request: Request) -> float:
        used = self._used_beside(request)
        if request.need is None or not self._gpus:
            return used
        return max(used, self.tenants[request.project].used_in_turn.gpus * self._slots / self._gpus)

    def _ranks_of(self, project: str) -> Counter[str]:
        """Return a project's rank count per node, including the jobs that start in this pass."""
        if project not in self._ranks:
            gangs = self.tenants[project].gangs
            self._ranks[project] = Counter(member.node for members in gangs for member in members)
        return self._ranks[project]

    def _after_head(self, request: Request) -> Tenant:
        """Return the project's usage as it will be once the job being overtaken, if any, has started."""
        tenant, head = self.tenants[request.project], self._heads.get(request.project)
        if head is None or head.by_quota:
            return tenant
        return tenant.using(head.request.usage(head.request.least))

    def _capped(self, request: Request, tenant: Tenant) -> Request:
        """Limit an elastic job's size to its quota and, while other projects wait, to its fair share."""
        most = tenant.ranks_allowed(request)
        if self._contested and not request.recovering:
            most = min(most, int(self._shares[request.project]) - tenant.used.slots)
            if request.need and self._gpu_shares:
                most = min(most, int(self._gpu_shares[request.project]) - tenant.used.gpus)
        return replace(request, workers=max(most, request.least), fewest=request.least)
