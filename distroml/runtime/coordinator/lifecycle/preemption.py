"""Selection of running jobs to preempt for a waiting job, where project policy allows it.

Pure; used by ``reconciler`` after scheduling. Jobs are preempted only if that lets the waiting job start. Preemption
cannot oscillate: a job yields only to a higher priority, a project reclaims only up to its fair share and only from
projects above theirs, and the freed slots are reserved for the waiting job (``Request.nominated``).
"""

from __future__ import annotations

import math
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Container, Iterable, Iterator, Mapping, Sequence, Set
from fractions import Fraction
from functools import partial
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.accounting.usage import Usage, exceeded, of_workers, takes_gpus, usage_of
from distroml.model import ADMITTED, ASSIGNED, Job, Preemption, levels
from distroml.model.commands.pausing import ClaimSlots, PreemptRun
from distroml.model.projects import Project
from distroml.runtime.coordinator.decisions import Decision, Turn
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed
from distroml.runtime.coordinator.gpu_allocation.room import GpuRoom
from distroml.runtime.coordinator.monitoring.facts import admitted_s
from distroml.runtime.coordinator.scheduling.capacity import Capacities, Capacity
from distroml.runtime.coordinator.scheduling.placement import Placement, Request
from distroml.runtime.coordinator.scheduling.scheduler import FOREIGN, Head, Schedule
from distroml.runtime.coordinator.scheduling.topology.versions import by_version
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest, parts

MAX_RECLAIMS: Final = 4
"""The most jobs per scheduling pass that try to preempt other projects; each may scan all running jobs."""


class _Gap(Struct, frozen=True, kw_only=True):
    """The shortfall in slots and quota that stops a job from starting on one set of nodes."""

    nodes: Set[str]
    slots: int
    wanted: Usage
    project: Project
    used: Usage
    room: GpuRoom | None = None
    """Per-node capacity, for a job that needs GPUs or must be spread; it is subtracted from ``slots``."""

    @property
    def is_closed(self) -> bool:
        lacking = self.slots - (self.room.ranks if self.room else 0)
        return lacking <= 0 and not exceeded(self.project.quota, self.wanted, self.used)

    def slots_of(self, job: Job) -> int:
        """Return how many of the needed slots or GPUs ``job`` occupies."""
        if self.room is not None:
            return self.room.gpus_of(job).total()
        members = job.generation.members if job.generation else ()
        return sum(member.node in self.nodes for member in members)

    def without(self, job: Job) -> _Gap:
        """Return the shortfall that remains after preempting ``job``."""
        return replace(self._freed(job, 1), used=self.used - self._quota_of(job))

    def with_back(self, job: Job) -> _Gap:
        return replace(self._freed(job, -1), used=self.used + self._quota_of(job))

    def _freed(self, job: Job, sign: int) -> _Gap:
        if self.room is not None:
            return replace(self, room=self.room.changed(job, sign))
        return replace(self, slots=self.slots - sign * self.slots_of(job))

    def _quota_of(self, job: Job) -> Usage:
        return usage_of(job) if job.project == self.project.name else Usage()


def claim(turn: Turn) -> dict[str, list[Decision]]:
    """Return, by job id, the decisions that let waiting jobs hold their place in the queue."""
    if not turn.schedule.claiming or not levels.knows(turn.level, ClaimSlots):
        return {}
    reason = "others wait for it or have passed it, so it keeps its turn until it starts"
    return {
        job_id: [Decision(action=ClaimSlots(job_id=job_id), reason=reason)]
        for job_id in turn.schedule.claiming
    }


def preempt(turn: Turn) -> dict[str, list[Decision]]:
    """Return preemption decisions by victim id, for the first waiting job that they would let start."""
    plan = turn.schedule
    if not plan.heads or not any(
        tenant.project.preemption.enabled for tenant in plan.tenants.values()
    ):
        return {}
    capacities, taken = Capacities(turn.survey.hosts), _taken(turn)
    leaving = {job.job_id: job for job in turn.active if _is_leaving(job)}
    for head, candidates, excess in _attempts(turn, leaving):
        request = head.request
        usable = _pools(turn, request, capacities.of(request), taken)
        gaps = _gaps(turn, head, usable, leaving.values())
        if request.need is not None:
            needs = capacities.by_model(request)
            gaps = (_for_gpus(turn, head, gap, need, taken) for gap in gaps for need in needs)
        if (wish := request.requirement) and wish.capped:
            gaps = (_spread(turn, head, gap, wish, taken) for gap in gaps)
        choices = (_victims(gap, candidates, excess) for gap in gaps)
        possible = [
            choice
            for choice in choices
            if choice is not None and not _lost_to_recoveries(turn, head, choice, capacities, taken)
        ]
        if victims := min(possible, key=partial(_cost, request), default=None):
            waiter = next(job for job in turn.active if job.job_id == head.request.job_id)
            return {job.job_id: [_decision(job, waiter)] for job in victims}
    return {}


def _cost(waiter: Request, victims: Sequence[Job]) -> tuple[float, int]:
    """Return the sort key for choosing among sets of victims, normally by their number.

    If the waiter needs a single node or domain, the victims' highest priority comes first: a high-priority victim would
    just preempt lower jobs in turn.
    """
    highest = max((job.spec.priority for job in victims), default=-math.inf)
    return (highest if waiter.moves_as_a_whole else 0, len(victims))


def _attempts(
    turn: Turn, leaving: Container[str]
) -> Iterator[tuple[Head, list[Job], dict[str, Fraction]]]:
    """Yield each waiting job with its candidate victims and their projects' excess over fair share."""
    plan = turn.schedule
    exposed: defaultdict[str, list[Job]] = defaultdict(list)
    for job in turn.active:
        if _is_preemptible(turn, job):
            exposed[job.project].append(job)
    excess = {
        name: tenant.used.slots - plan.shares[name]
        for name, tenant in plan.tenants.items()
        if tenant.project.preemption.over_share and tenant.used.slots > plan.shares[name]
    }
    borrowing = [job for name in excess for job in exposed[name]]
    heads = {
        project: head
        for project, head in plan.heads.items()
        if head.request.job_id not in leaving and not (head.behind and head.request.nominated)
    }
    entitled = [name for name, head in heads.items() if _is_within_share(plan, head)][:MAX_RECLAIMS]
    for project, head in heads.items():
        if project in entitled and head.request.need and plan.gpu_shares:
            yield from _reclaiming_gpus(plan, head, borrowing, excess, exposed)
        elif borrowing and project in entitled:
            yield head, borrowing, excess
        lower = [job for job in exposed[project] if job.spec.priority < head.request.priority]
        if lower and plan.tenants[project].project.preemption.by_priority:
            yield head, lower, {}


def _reclaiming_gpus(
    plan: Schedule,
    head: Head,
    borrowing: list[Job],
    excess: dict[str, Fraction],
    exposed: Mapping[str, list[Job]],
) -> Iterator[tuple[Head, list[Job], dict[str, Fraction]]]:
    """Yield the preemption attempts of a GPU job against other projects.

    It takes GPUs only within its project's fair share of them; otherwise the others would take them back.
    """
    request = head.request
    usage_after = plan.tenants[request.project].used + request.usage(request.least)
    is_within = usage_after.gpus <= plan.gpu_shares[request.project]
    if for_slots := [job for job in borrowing if is_within or not takes_gpus(job.spec)]:
        yield head, for_slots, excess
    above = {
        name: tenant.used.gpus - plan.gpu_shares[name]
        for name, tenant in plan.tenants.items()
        if tenant.project.preemption.over_share and tenant.used.gpus > plan.gpu_shares[name]
    }
    holders = [job for name in above for job in exposed.get(name, ()) if takes_gpus(job.spec)]
    if is_within and holders:
        yield head, holders, above


def _is_preemptible(turn: Turn, job: Job) -> bool:
    """Return whether a job may be preempted now under its project's policy."""
    policy = turn.schedule.tenants[job.project].project.preemption
    if (
        job.status not in ASSIGNED
        or job.waits_for_store
        or _is_leaving(job)
        or (policy.may_opt_out and not job.spec.preemptible)
    ):
        return False
    return admitted_s(job, turn.facts, turn.now) >= policy.min_run_s


def _is_leaving(job: Job) -> bool:
    return (
        job.status in ADMITTED
        and (job.should_stop or job.should_release_slots)
        and not job.waits_for_store
    )


def _is_within_share(plan: Schedule, head: Head) -> bool:
    request = head.request
    usage_after = plan.tenants[request.project].used + request.usage(request.least)
    return not head.by_quota and usage_after.slots <= plan.shares[request.project]


def _gaps(
    turn: Turn, head: Head, pools: Iterable[tuple[Set[str], int]], leaving: Iterable[Job]
) -> Iterator[_Gap]:
    """Yield the job's shortfall on each candidate node set, once the ``leaving`` jobs are gone."""
    request, tenant = head.request, turn.schedule.tenants[head.request.project]
    own = (usage_of(job) for job in leaving if job.project == request.project)
    used = tenant.used + _growth(turn, request.project) - sum(own, Usage())
    for nodes, free in pools:
        yield _Gap(
            nodes=nodes,
            slots=request.least - (0 if head.behind else free),
            wanted=request.usage(request.least),
            project=tenant.project,
            used=used,
        )


def _growth(turn: Turn, project: str) -> Usage:
    """Return the additional quota that a project's running jobs take by growing in this scheduling pass."""
    growth = Usage()
    for job in turn.active if turn.changes else ():
        if job.project == project and (placed := turn.changes.get(job.job_id)):
            more = max(0, len(placed.members) - usage_of(job).slots)
            growth += of_workers(more, gpus=takes_gpus(job.spec))
    return growth


def _lost_to_recoveries(
    turn: Turn, head: Head, victims: Sequence[Job], capacities: Capacities, taken: Counter[str]
) -> bool:
    """Return whether recovering jobs, which are served first, would leave the waiter too few slots."""
    waiter = head.request
    if not head.behind or waiter.recovering or not victims:
        return False
    freed = Counter(
        member.node for job in victims if job.generation for member in job.generation.members
    )
    ahead = [
        other
        for other in (queue_head.request for queue_head in turn.schedule.heads.values())
        if other.recovering
        and (waiter.gpus or other.need is None)  # else the waiter may pass it
        and freed.keys() <= capacities.of(other).nodes
    ]
    nodes = {node for request in (waiter, *ahead) for node in capacities.of(request).nodes}
    hosts = (host for host in turn.survey.hosts if host.node in nodes and not host.closed)
    free = sum(max(0, host.slots - taken[host.node]) for host in hosts)
    return free + freed.total() < sum(request.least for request in (waiter, *ahead))


def _for_gpus(turn: Turn, head: Head, gap: _Gap, need: GpuNeed, taken: Counter[str]) -> _Gap:
    """Refine a shortfall for a job that needs a GPU per slot; exiting processes' GPUs count as free."""
    hosts = [host for host in turn.survey.hosts if host.node in gap.nodes]
    suitable = {
        host.node: frozenset(gpu.uuid for gpu in host.gpus.suitable(need))
        for host in hosts
        if host.gpus is not None
    }
    slots = {host.node: 0 if head.behind else host.slots - taken[host.node] for host in hosts}
    room = GpuRoom(slots, suitable, {node: len(uuids) for node, uuids in suitable.items()})
    staying = [job for job in turn.active if job.status in ASSIGNED and not _is_leaving(job)]
    held = sum(map(room.gpus_of, staying), Counter[str]())
    new = [
        pair
        for placement in _starting(turn)
        for pair in zip(placement.members, placement.gpus, strict=False)
    ]
    for placed in turn.changes.values():
        pairs = zip(placed.members, placed.gpus, strict=False)
        new += (pair for pair in pairs if pair[0].rank in placed.joining)
    held.update(member.node for member, uuid in new if uuid in suitable.get(member.node, ()))
    gpus = {node: 0 if head.behind else free - held[node] for node, free in room.gpus.items()}
    return replace(gap, slots=head.request.least, room=replace(room, gpus=gpus))


def _spread(turn: Turn, head: Head, gap: _Gap, wish: TopologyRequest, taken: Counter[str]) -> _Gap:
    """Refine a shortfall for a job that must be spread, capping the usable slots in each domain."""
    hosts = [host for host in turn.survey.hosts if host.node in gap.nodes]
    slots = {host.node: 0 if head.behind else host.slots - taken[host.node] for host in hosts}
    domains = {host.node: host.location.domain(wish.capped) for host in hosts}
    room = replace(gap.room or GpuRoom(slots, {}, {}), domains=domains, most=wish.half)
    return replace(gap, slots=head.request.least, room=room)


def _starting(turn: Turn) -> list[Placement]:
    """Return the placements of jobs that start or recover now, or that have slots reserved."""
    held = turn.schedule.held
    reserved = (
        held[job.job_id] for job in turn.active if job.job_id in held and not _is_leaving(job)
    )
    return [*turn.schedule.placements.values(), *reserved]


def _taken(turn: Turn) -> Counter[str]:
    """Count, by node, the slots that stay occupied or that this scheduling pass assigns.

    Exiting processes do not count, so that they do not cause another preemption.
    """
    gangs = [placement.members for placement in _starting(turn)]
    gangs += (
        turn.changes.get(job.job_id, job.generation).members
        for job in turn.active
        if job.generation and job.status in ASSIGNED and not _is_leaving(job)
    )
    return Counter(member.node for members in gangs for member in members)


def _pools(
    turn: Turn, request: Request, capacity: Capacity, taken: Counter[str]
) -> Iterator[tuple[Set[str], int]]:
    """Yield each node set that the job could run on, with its free or soon-to-be-free slot count."""
    hosts = [host for host in turn.survey.hosts if host.node in capacity.nodes and not host.closed]
    pools = [[host] for host in hosts]
    if not request.one_node:
        versions = by_version(hosts).values()
        pools = [
            part
            for same_version in versions
            for group in capacity.groups
            for part in parts(
                request.requirement, (host for host in same_version if host.node in group)
            )
        ]
    for pool in pools:
        free = {host.node: max(0, host.slots - taken[host.node]) for host in pool}
        yield free.keys(), sum(free.values())


def _victims(
    gap: _Gap, candidates: Sequence[Job], excess: Mapping[str, Fraction]
) -> list[Job] | None:
    """Choose a few jobs of the lowest priorities that cover the shortfall; None if none are found.

    Priority comes first: a higher job preempted instead of several lower ones would just preempt those in turn.
    """
    tiers: defaultdict[str, dict[int, int]] = defaultdict(dict)
    for job in sorted(candidates, key=lambda job: job.spec.priority):
        tiers[job.project].setdefault(job.spec.priority, len(tiers[job.project]))

    def up_to(tier: int) -> list[Job] | None:
        return _fewest(
            gap,
            [job for job in candidates if tiers[job.project][job.spec.priority] <= tier],
            excess,
        )

    highest = max(map(len, tiers.values())) - 1
    if not (victims := up_to(highest)):
        return victims
    return up_to(bisect_left(range(highest), True, key=lambda tier: up_to(tier) is not None))


def _fewest(
    gap: _Gap, candidates: Sequence[Job], excess: Mapping[str, Fraction]
) -> list[Job] | None:
    """Greedily choose jobs to preempt until the shortfall is covered; return None if they run out.

    The largest jobs are chosen first, and the last pick is the cheapest job that suffices. A project in ``excess``
    loses jobs only while it is above its fair share.
    """
    left = sorted(
        candidates, key=lambda job: (gap.slots_of(job), -job.spec.priority, job.submit_index)
    )
    chosen: list[Job] = []
    rest, above = gap, dict(excess)

    def may_go(job: Job) -> bool:
        return job.project not in above or above[job.project] > 0

    while not rest.is_closed:
        if not left:
            return None
        if not may_go(job := left.pop()):
            continue
        if rest.without(job).is_closed:
            enough = (
                candidate
                for candidate in (*left, job)
                if may_go(candidate) and rest.without(candidate).is_closed
            )
            job = min(enough, key=lambda candidate: _worth(candidate, above))
        chosen.append(job)
        rest = rest.without(job)
        if job.project in above:
            above[job.project] -= usage_of(job).slots
    return _needed(rest, chosen)


def _worth(job: Job, excess: Mapping[str, Fraction]) -> tuple[Fraction, str, int, int, int]:
    """Return a victim sort key: project most over its share, then lowest priority, smallest, newest."""
    above = excess.get(job.project, Fraction())
    return (-above, job.project, job.spec.priority, usage_of(job).slots, -job.submit_index)


def _needed(closed: _Gap, chosen: Iterable[Job]) -> list[Job]:
    """Drop victims that turn out to be unnecessary, such as a large job without the needed GPUs."""
    needed = []
    for job in chosen:
        if closed.with_back(job).is_closed:
            closed = closed.with_back(job)
        else:
            needed.append(job)
    return needed


def _decision(victim: Job, waiter: Job) -> Decision:
    reason = f"preempted by {waiter.job_id}, which has a higher priority"
    if waiter.project != victim.project:
        reason = (
            f"preempted by {FOREIGN}, since project '{victim.project}' had more than its fair share"
        )
    preemption = Preemption(reason=reason, waiter=(waiter.job_id, waiter.generation_number))
    command = PreemptRun(
        job_id=victim.job_id, generation=victim.generation_number, preemption=preemption
    )
    return Decision(action=command, reason=reason)
