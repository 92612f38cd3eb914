"""Which running jobs are preempted for one that waits, where their project's policy allows it.

Pure; used by ``reconciler`` once the queue was served. Jobs are preempted only if that lets the waiter start.
Nothing goes back and forth: priorities give way only to higher ones, a project reclaims only up to its fair
share and only from those above theirs, and the freed slots are kept for the waiter (``Request.nominated``).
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
from distroml.runtime.coordinator.scheduling.topology.wishes import Wish, parts

MAX_RECLAIMS: Final = 4
"""Waiting jobs for which other projects are searched in one turn; each search may scan all running jobs."""


class _Gap(Struct, frozen=True, kw_only=True):
    """What keeps a job from starting on one set of nodes."""

    nodes: Set[str]
    slots: int
    wanted: Usage
    project: Project
    used: Usage
    room: GpuRoom | None = None
    """For a job that is to be given GPUs, or must be spread; it lacks ``slots`` but for what this has."""

    @property
    def is_closed(self) -> bool:
        lacking = self.slots - (self.room.ranks if self.room else 0)
        return lacking <= 0 and not exceeded(self.project.quota, self.wanted, self.used)

    def slots_of(self, job: Job) -> int:
        """What the job has of that which is lacking."""
        if self.room is not None:
            return self.room.gpus_of(job).total()
        members = job.generation.members if job.generation else ()
        return sum(member.node in self.nodes for member in members)

    def without(self, job: Job) -> _Gap:
        """What is left of it once ``job`` has gone."""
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
    """The decision about each waiting job that is to keep its turn."""
    if not turn.schedule.claiming or not levels.knows(turn.level, ClaimSlots):
        return {}
    reason = "others wait for it or have passed it, so it keeps its turn until it starts"
    return {
        job_id: [Decision(action=ClaimSlots(job_id=job_id), reason=reason)]
        for job_id in turn.schedule.claiming
    }


def preempt(turn: Turn) -> dict[str, list[Decision]]:
    """The decision about each victim, for the first waiting job that victims would let start."""
    plan = turn.schedule
    if not plan.heads or not any(one.project.preemption.enabled for one in plan.tenants.values()):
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
            one
            for one in choices
            if one is not None and not _lost_to_recoveries(turn, head, one, capacities, taken)
        ]
        if victims := min(possible, key=partial(_cost, request), default=None):
            waiter = next(job for job in turn.active if job.job_id == head.request.job_id)
            return {job.job_id: [_decision(job, waiter)] for job in victims}
    return {}


def _cost(waiter: Request, victims: Sequence[Job]) -> tuple[float, int]:
    """Between single nodes or domains priorities count first, as within one: a higher victim would only preempt the lower jobs next."""
    highest = max((job.spec.priority for job in victims), default=-math.inf)
    return (highest if waiter.moves_as_a_whole else 0, len(victims))


def _attempts(
    turn: Turn, leaving: Container[str]
) -> Iterator[tuple[Head, list[Job], dict[str, Fraction]]]:
    """Waiting jobs, each with the jobs that it may preempt and by how much other projects are above their shares."""
    plan = turn.schedule
    exposed: defaultdict[str, list[Job]] = defaultdict(list)
    for job in turn.active:
        if _is_exposed(turn, job):
            exposed[job.project].append(job)
    excess = {
        name: one.used.slots - plan.shares[name]
        for name, one in plan.tenants.items()
        if one.project.preemption.over_share and one.used.slots > plan.shares[name]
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
    """A job takes GPUs from others only within its project's share of them, or they would take them back."""
    request = head.request
    then = plan.tenants[request.project].used + request.usage(request.least)
    is_within = then.gpus <= plan.gpu_shares[request.project]
    if for_slots := [job for job in borrowing if is_within or not takes_gpus(job.spec)]:
        yield head, for_slots, excess
    above = {
        name: one.used.gpus - plan.gpu_shares[name]
        for name, one in plan.tenants.items()
        if one.project.preemption.over_share and one.used.gpus > plan.gpu_shares[name]
    }
    holders = [job for name in above for job in exposed.get(name, ()) if takes_gpus(job.spec)]
    if is_within and holders:
        yield head, holders, above


def _is_exposed(turn: Turn, job: Job) -> bool:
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
        job.status in ADMITTED and (job.is_to_end or job.is_to_release) and not job.waits_for_store
    )


def _is_within_share(plan: Schedule, head: Head) -> bool:
    request = head.request
    then = plan.tenants[request.project].used + request.usage(request.least)
    return not head.by_quota and then.slots <= plan.shares[request.project]


def _gaps(
    turn: Turn, head: Head, pools: Iterable[tuple[Set[str], int]], leaving: Iterable[Job]
) -> Iterator[_Gap]:
    """What the job lacks on each set of nodes that it could run on, once those have gone that are leaving anyway."""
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
    """The part of its quota that a project's running jobs grow into in this turn."""
    growth = Usage()
    for job in turn.active if turn.changes else ():
        if job.project == project and (placed := turn.changes.get(job.job_id)):
            more = max(0, len(placed.members) - usage_of(job).slots)
            growth += of_workers(more, gpus=takes_gpus(job.spec))
    return growth


def _lost_to_recoveries(
    turn: Turn, head: Head, victims: Sequence[Job], capacities: Capacities, taken: Counter[str]
) -> bool:
    """Whether recovering jobs, which are served first, would leave the waiter too few of the slots."""
    waiter = head.request
    if not head.behind or waiter.recovering or not victims:
        return False
    freed = Counter(one.node for job in victims if job.generation for one in job.generation.members)
    ahead = [
        other
        for other in (one.request for one in turn.schedule.heads.values())
        if other.recovering
        and (waiter.gpus or other.need is None)  # else the waiter may pass it
        and freed.keys() <= capacities.of(other).nodes
    ]
    nodes = {node for one in (waiter, *ahead) for node in capacities.of(one).nodes}
    hosts = (host for host in turn.survey.hosts if host.node in nodes and not host.closed)
    free = sum(max(0, host.slots - taken[host.node]) for host in hosts)
    return free + freed.total() < sum(one.least for one in (waiter, *ahead))


def _for_gpus(turn: Turn, head: Head, gap: _Gap, need: GpuNeed, taken: Counter[str]) -> _Gap:
    """The gap of a job that needs a GPU with each slot. As with slots, those of processes that have yet to exit count as free."""
    hosts = [host for host in turn.survey.hosts if host.node in gap.nodes]
    suitable = {
        host.node: frozenset(one.uuid for one in host.gpus.suitable(need))
        for host in hosts
        if host.gpus is not None
    }
    slots = {host.node: 0 if head.behind else host.slots - taken[host.node] for host in hosts}
    room = GpuRoom(slots, suitable, {node: len(uuids) for node, uuids in suitable.items()})
    staying = [job for job in turn.active if job.status in ASSIGNED and not _is_leaving(job)]
    held = sum(map(room.gpus_of, staying), Counter[str]())
    new = [pair for one in _starting(turn) for pair in zip(one.members, one.gpus, strict=False)]
    for placed in turn.changes.values():
        pairs = zip(placed.members, placed.gpus, strict=False)
        new += (pair for pair in pairs if pair[0].rank in placed.joining)
    held.update(one.node for one, uuid in new if uuid in suitable.get(one.node, ()))
    gpus = {node: 0 if head.behind else free - held[node] for node, free in room.gpus.items()}
    return replace(gap, slots=head.request.least, room=replace(room, gpus=gpus))


def _spread(turn: Turn, head: Head, gap: _Gap, wish: Wish, taken: Counter[str]) -> _Gap:
    """The gap of a job to which slots are of no use in a domain that has enough."""
    hosts = [host for host in turn.survey.hosts if host.node in gap.nodes]
    slots = {host.node: 0 if head.behind else host.slots - taken[host.node] for host in hosts}
    domains = {host.node: host.location.domain(wish.capped) for host in hosts}
    room = replace(gap.room or GpuRoom(slots, {}, {}), domains=domains, most=wish.half)
    return replace(gap, slots=head.request.least, room=room)


def _starting(turn: Turn) -> list[Placement]:
    """The placements of jobs that start or recover now, or for which slots are kept until they do."""
    held = turn.schedule.held
    kept = (held[job.job_id] for job in turn.active if job.job_id in held and not _is_leaving(job))
    return [*turn.schedule.placements.values(), *kept]


def _taken(turn: Turn) -> Counter[str]:
    """Slots that stay occupied, or that jobs start or grow into now, by node. Processes that have yet to exit are no reason for another victim."""
    gangs = [one.members for one in _starting(turn)]
    gangs += (
        turn.changes.get(job.job_id, job.generation).members
        for job in turn.active
        if job.generation and job.status in ASSIGNED and not _is_leaving(job)
    )
    return Counter(member.node for members in gangs for member in members)


def _pools(
    turn: Turn, request: Request, capacity: Capacity, taken: Counter[str]
) -> Iterator[tuple[Set[str], int]]:
    """The sets of nodes on which the job can run, each with the slots that are free or soon will be."""
    hosts = [host for host in turn.survey.hosts if host.node in capacity.nodes and not host.closed]
    pools = [[host] for host in hosts]
    if not request.one_node:
        versions = by_version(hosts).values()
        pools = [
            part
            for alike in versions
            for group in capacity.groups
            for part in parts(request.requirement, (one for one in alike if one.node in group))
        ]
    for pool in pools:
        free = {one.node: max(0, one.slots - taken[one.node]) for one in pool}
        yield free.keys(), sum(free.values())


def _victims(
    gap: _Gap, candidates: Sequence[Job], excess: Mapping[str, Fraction]
) -> list[Job] | None:
    """The fewest jobs of the lowest priorities that close the gap; None if all of them do not.

    A higher job that went in place of several lower ones would only preempt those next.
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
    if not (found := up_to(highest)):
        return found
    return up_to(bisect_left(range(highest), True, key=lambda tier: up_to(tier) is not None))


def _fewest(
    gap: _Gap, candidates: Sequence[Job], excess: Mapping[str, Fraction]
) -> list[Job] | None:
    """As few jobs as close the gap, of which none could be spared; None if they cannot close it.

    The largest go first. The last one is the one that is missed least among those that suffice.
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
            enough = (one for one in (*left, job) if may_go(one) and rest.without(one).is_closed)
            job = min(enough, key=lambda one: _worth(one, above))
        chosen.append(job)
        rest = rest.without(job)
        if job.project in above:
            above[job.project] -= usage_of(job).slots
    return _needed(rest, chosen)


def _worth(job: Job, excess: Mapping[str, Fraction]) -> tuple[Fraction, str, int, int, int]:
    """The project furthest above its share gives way, and in it the lowest, smallest and newest job."""
    above = excess.get(job.project, Fraction())
    return (-above, job.project, job.spec.priority, usage_of(job).slots, -job.submit_index)


def _needed(closed: _Gap, chosen: Iterable[Job]) -> list[Job]:
    """Without the jobs that can stay after all, such as a large one that has none of the GPUs that were lacking."""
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
