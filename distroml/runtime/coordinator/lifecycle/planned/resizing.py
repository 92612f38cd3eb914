"""Planned changes to running jobs: growth, moves off unusable or slow hardware, and spares.

Pure; used by ``reconciler`` after scheduling. A change forms a planned generation, which loses no step and does not
count as a restart. New ranks receive the state from those that stay, so at least one rank, and one holder of each
piece, must stay.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set

from msgspec.structs import replace

from distroml.consensus.accounting.usage import of_workers, spares_of, takes_gpus, workers_allowed
from distroml.model import Job, JobStatus, Member
from distroml.model.levels import Feature
from distroml.runtime.coordinator.decisions import Turn
from distroml.runtime.coordinator.gpu_allocation.pools import GpuPool, need_of
from distroml.runtime.coordinator.gpu_allocation.ranks import gpus_for
from distroml.runtime.coordinator.health.hosts import asked_to_move, no_better
from distroml.runtime.coordinator.lifecycle.planned import spares as script_spares
from distroml.runtime.coordinator.lifecycle.planned.successors import to_rehearse
from distroml.runtime.coordinator.monitoring.facts import sighting_of
from distroml.runtime.coordinator.scheduling.eligibility import barred_for, closed_to
from distroml.runtime.coordinator.scheduling.fair_share import Tenant
from distroml.runtime.coordinator.scheduling.node_survey import Survey
from distroml.runtime.coordinator.scheduling.pending_reason import named
from distroml.runtime.coordinator.scheduling.placement import (
    Placement,
    are_gpus_known,
    place_gpu_spares,
    resize,
    without,
)
from distroml.runtime.coordinator.scheduling.topology.connectivity import reachable_from
from distroml.runtime.coordinator.scheduling.topology.holders import (
    affinity_of,
    copies_of,
    hold_all_pieces,
)
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.versions import free_slots, of_version
from distroml.runtime.coordinator.scheduling.topology.wishes import (
    free_room,
    outside,
    topology_request_of,
)


class _FreeSlots:
    """The free slots during the planning of changes, with cached totals per worker version.

    Most jobs need no change, and most others find no free slot. With hundreds of jobs, scanning all nodes for each
    would be too slow.
    """

    def __init__(self, hosts: Mapping[str, Host]) -> None:
        self.hosts = dict(hosts)
        self._free = free_slots(hosts.values())
        self._all_connect = not any(host.apart for host in hosts.values())

    def open_to(self, job: Job, survey: Survey, lent: Sequence[Member] = ()) -> _FreeSlots:
        """Return a read-only view of the slots that a running job may use.

        For a job with assigned GPUs, the slots of its ranks in ``lent`` count as free.
        """
        slots = self
        if (need := need_of(job)) is not None:
            more = Counter(member.node for member in lent)
            hosts = (
                replace(host, free=host.free + more[host.node]) for host in self.hosts.values()
            )
            slots = _FreeSlots({host.node: host.with_gpus(need) for host in hosts})
        if job.spec.resources.one_node and job.generation is not None:
            node = job.generation.members[0].node
            slots = _FreeSlots({node: slots.hosts[node]} if node in slots.hosts else {})
        barred = barred_for(job, survey).nodes
        if job.spec.topology.required and job.generation is not None:
            ranks = survey.locations_of(job.generation.members)
            barred |= outside(topology_request_of(job.spec), slots.hosts.values(), ranks)
        return _FreeSlots(closed_to(barred, slots.hosts)) if barred else slots

    def beside(self, members: Sequence[Member], version: int | None) -> Mapping[str, Host]:
        """Return the hosts that have this worker version and can connect with ``members``."""
        return reachable_from(of_version(self.hosts, version), (member.node for member in members))

    def is_beside(self, node: str, members: Sequence[Member], version: int | None) -> bool:
        """Return whether ``node`` has this worker version and can connect with ``members``."""
        host = self.hosts.get(node)
        if host is None or host.worker_protocol != version:
            return False
        return self._all_connect or node in self.beside(members, version)

    def free(self, members: Sequence[Member], version: int | None) -> int:
        """Count the free slots on hosts that have this worker version and can connect with ``members``."""
        if version is None:
            return 0
        if self._all_connect:
            return self._free.get(version, 0)
        return free_slots(self.beside(members, version).values()).get(version, 0)

    def take(self, member: Member, gpu: str) -> None:
        """Mark a member's slot and GPU as taken."""
        host = self.hosts[member.node]
        self.hosts[member.node] = host.without(gpu)
        self._free[host.worker_protocol] -= host.free > 0


def changes(turn: Turn) -> dict[str, Placement]:
    """Return the target placement of each running job whose ranks or spares should change."""
    jobs = [
        job
        for job in turn.active
        if (_may_have_spares(turn, job) or _may_change(turn, job)) and _is_steady(turn, job)
    ]
    if not jobs:
        return {}
    slots, tenants = _FreeSlots(turn.schedule.left), dict(turn.schedule.tenants)
    jobs.sort(
        key=lambda job: (
            tenants[job.project].load,
            job.project,
            -job.spec.priority,
            job.submit_index,
        )
    )
    placements: dict[str, Placement] = {}
    claimed = {
        member.node for start in turn.schedule.placements.values() for member in start.members
    }
    for job in jobs:
        tenant = tenants[job.project]
        if not _may_change(turn, job):
            continue
        placement = (
            _moved(turn, job, slots)
            or _sped_up(turn, job, slots)
            or _grown(turn, job, slots, tenant)
        )
        if placement is None or job.generation is None:
            continue
        twice = _counted_twice(job.generation.members, placement)
        if _must_wait(placement, twice, slots.hosts, claimed):
            continue
        for rank in placement.joining:
            slots.take(placement.members[rank], placement.gpus[rank] if placement.gpus else "")
        for member in twice:
            if member.node in slots.hosts:  # a rank may stay on a node that gets no work
                slots.take(member, "")
        claimed.update(_nodes(placement.members))
        more = max(0, len(placement.members) - len(job.generation.members))
        tenants[job.project] = tenant.using(of_workers(more, gpus=takes_gpus(job.spec)))
        placements[job.job_id] = placement
    with_spares = [
        job for job in jobs if _may_have_spares(turn, job) and job.job_id not in placements
    ]
    return placements | _spare_changes(turn, with_spares, slots, tenants)


def _counted_twice(before: Sequence[Member], placement: Placement) -> list[Member]:
    """Return the renumbered ranks, which ``ClusterState.slots_used`` counts twice during the change."""
    places = {(member.node, member.rank) for member in before}
    staying = (member for member in placement.members if member.rank not in placement.joining)
    return [member for member in staying if (member.node, member.rank) not in places]


def _must_wait(
    placement: Placement, twice: Sequence[Member], hosts: Mapping[str, Host], claimed: Set[str]
) -> bool:
    """Return whether a change must wait because the state machine might reject it for lack of slots.

    It also waits if it could cause the rejection of another job's generation on a ``claimed`` node.
    """
    needed = Counter(_nodes([*twice, *(placement.members[rank] for rank in placement.joining)]))
    shared = claimed & set(_nodes(twice))
    return any(
        host.free < (needed[node] if node in shared else 0)
        for node in set(_nodes(placement.members))
        if (host := hosts.get(node))
    )


def _spare_changes(
    turn: Turn, jobs: Sequence[Job], slots: _FreeSlots, tenants: dict[str, Tenant]
) -> dict[str, Placement]:
    """Place spares in the slots and quota left by ranks, in job order, and return the changes."""
    for job in jobs:
        tenant = tenants[job.project]
        tenants[job.project] = replace(tenant, spares=tenant.spares - spares_of(job))
    placements = {}
    for job in jobs:
        assert job.generation is not None  # only settled jobs are considered
        tenant, gpus = tenants[job.project], takes_gpus(job.spec)
        wanted = tenant.spares_allowed(job.spec.resources.spares, gpus=gpus)
        if job.spec.script is not None:
            wanted = script_spares.wanted(turn, job, wanted)
        spares, uuids = _spares(turn, job, slots.open_to(job, turn.survey), wanted)
        for index, spare in enumerate(spares):
            if spare.node in slots.hosts:
                slots.take(spare, uuids[index] if uuids else "")
        tenants[job.project] = tenant.with_spares(len(spares), gpus=gpus)
        members, had = job.generation.members, job.generation.spares
        if _places(spares, uuids) != _places(had, job.generation.gpus[len(members) :]):
            of_ranks = tuple(map(job.generation.gpu_of, members)) if uuids else ()
            placements[job.job_id] = Placement(members, spares=spares, gpus=of_ranks + uuids)
    return placements


def _may_have_spares(turn: Turn, job: Job) -> bool:
    if job.spec.script is None or job.spec.resources.spares:
        return job.spec.resources.spares > 0
    if job.generation is None or turn.level < Feature.SCRIPT_SPARES:
        return False
    return bool(job.generation.spares or turn.settings.whole_nodes or to_rehearse(turn, job))


def is_settled(turn: Turn, job: Job) -> bool:
    """Return whether a job can start a planned change. A script cannot hand over its state so (``migration``)."""
    return job.spec.script is None and _is_steady(turn, job)


def _is_steady(turn: Turn, job: Job) -> bool:
    """Return whether a job trains on live nodes, with no change in progress."""
    generation = job.generation
    if generation is None or generation.running_at is None or job.outgoing is not None:
        return False
    if generation.vacated or job.unstored:
        return False
    views = [turn.survey.views.get(member.node) for member in generation.members]
    heard = all(view is not None and view.is_reporting for view in views)
    return heard and job.status in (JobStatus.RUNNING, JobStatus.CHECKPOINTING)


def _may_change(turn: Turn, job: Job) -> bool:
    generation = job.generation
    if generation is None or job.spec.script is not None:
        return False
    if len(generation.members) < job.spec.resources.workers or job.health.moving:
        return True
    evicting = turn.survey.evicting
    return bool(evicting) and any(
        turn.survey.to_move(job, member) for member in generation.members if member.node in evicting
    )


def unusable_gpus(survey: Survey, job: Job, members: Iterable[Member]) -> str:
    """Name the members' GPUs that are out of use, such as ``GPU 1 of a``; empty if there are none."""
    names = []
    for member in members:
        if survey.is_out_of_use(job, member.node, uuid := survey.gpu_of(job, member)):
            gpu = survey.views[member.node].node.gpu(uuid)
            names.append(f"GPU {gpu.device.index if gpu else uuid} of {member.node}")
    return named(names)


def _moved(turn: Turn, job: Job, slots: _FreeSlots) -> Placement | None:
    """Return a placement that moves ranks off drained nodes or GPUs, or None if none can move.

    The job shrinks if there is too little capacity and its minimum size allows it.
    """
    assert job.generation is not None  # only settled jobs are considered
    members = job.generation.members
    going = [member for member in members if turn.survey.to_move(job, member)]
    if not going:
        return None
    staying = [member for member in members if member not in going]
    if not hold_all_pieces(job.spec, job.generation, staying):
        return None  # it moves by way of a checkpoint (``migration``)
    version = turn.survey.worker_protocol(members)
    # A new process with the same node and rank as a leaving one shares its slot (``ClusterState.slots_used``).
    slots = slots.open_to(job, turn.survey, going if len(set(_nodes(going))) == 1 else ())
    free = _room(turn, job, slots, staying)
    if not staying and free == 0:
        return None
    # The last ranks that hold the state leave only once others have it, and only as many as can be
    # spared.
    spared = len(staying) + min(len(going), free)
    held_back = max(0 if staying else 1, job.spec.resources.fewest - spared)
    staying, going = [*staying, *going[:held_back]], going[held_back:]
    size = len(staying) + min(len(going), _room(turn, job, slots, staying))
    if not going or not staying or size < job.spec.resources.fewest:
        return None
    return _resized(turn, job, staying, size, slots.beside(members, version))


def _sped_up(turn: Turn, job: Job, slots: _FreeSlots) -> Placement | None:
    """Return a placement that moves ranks off slow nodes, or None if none can move.

    The job never shrinks for this, since that would slow it down as well.
    """
    assert job.generation is not None  # only settled jobs are considered
    members, going = job.generation.members, asked_to_move(job)
    if not going:
        return None
    slots = _better(turn, job, slots, going)
    going = going[: _room(turn, job, slots, [member for member in members if member not in going])]
    staying = [member for member in members if member not in going]
    if not going or not staying or not hold_all_pieces(job.spec, job.generation, staying):
        return None
    hosts = slots.beside(members, turn.survey.worker_protocol(members))
    return _resized(turn, job, staying, len(members), hosts)


def _better(turn: Turn, job: Job, slots: _FreeSlots, going: list[Member]) -> _FreeSlots:
    return _FreeSlots(closed_to(no_better(turn, job, going), slots.open_to(job, turn.survey).hosts))


def room_elsewhere(turn: Turn, job: Job, going: list[Member]) -> int:
    """Return the free slots for the ranks in ``going``, excluding slow nodes and their current ones."""
    assert job.generation is not None  # they are its ranks
    staying = [member for member in job.generation.members if member not in going]
    return _room(turn, job, _better(turn, job, _FreeSlots(turn.schedule.left), going), staying)


def can_do_without(turn: Turn, job: Job, going: list[Member]) -> bool:
    """Return whether a job could continue now without these ranks' GPUs, while retaining their slots."""
    assert job.generation is not None  # they are its ranks
    staying = [member for member in job.generation.members if member not in going]
    slots = _FreeSlots(turn.schedule.left).open_to(job, turn.survey, going)
    return len(staying) + _room(turn, job, slots, staying) >= job.spec.resources.fewest


def _room(turn: Turn, job: Job, slots: _FreeSlots, staying: Sequence[Member]) -> int:
    """Return how many new ranks can join ``staying``."""
    assert job.generation is not None  # only settled jobs are considered
    members, wish = job.generation.members, topology_request_of(job.spec)
    version = turn.survey.worker_protocol(members)
    if wish is None or not wish.capped:
        return slots.free(members, version)
    hosts = slots.beside(members, version).values()
    return free_room(wish, hosts, turn.survey.locations_of(staying))


def _grown(turn: Turn, job: Job, slots: _FreeSlots, tenant: Tenant) -> Placement | None:
    """Return a larger placement for an elastic job, or None if it cannot grow now."""
    assert job.generation is not None  # only settled jobs are considered
    generation = job.generation
    missing = job.spec.resources.workers - len(generation.members)
    if missing <= 0 or not turn.schedule.may_grow(job.project):
        return None
    slots = slots.open_to(job, turn.survey)
    if turn.schedule.blocked:
        slots = _FreeSlots(closed_to(turn.schedule.blocked, slots.hosts))
    version = turn.survey.worker_protocol(generation.members)
    free = _room(turn, job, slots, generation.members)
    free = workers_allowed(tenant.quota, tenant.used, free, gpus=takes_gpus(job.spec))
    if free <= 0:
        return None
    settings = turn.settings
    tried = generation.planned and not generation.joining
    pause_s = settings.regrow_pause_s if tried else settings.grow_pause_s
    if turn.now.monotonic_s - sighting_of(job, turn.facts).generation_since_s < pause_s:
        return None
    size = len(generation.members) + min(missing, free)
    return _resized(turn, job, generation.members, size, slots.beside(generation.members, version))


def _resized(
    turn: Turn, job: Job, staying: Sequence[Member], size: int, hosts: Mapping[str, Host]
) -> Placement:
    generation, need = job.generation, need_of(job)
    assert generation is not None  # only settled jobs are considered
    packed_on = copies_of(job.spec) if need and are_gpus_known(hosts.values()) else None
    prepared, affinity = _nodes(generation.spares), affinity_of(job.spec)
    # Ranks may stay on a node that is not among the hosts, and still count for its domain.
    others = {
        member.node: Host(
            node=member.node,
            incarnation=member.incarnation,
            slots=0,
            free=0,
            closed=True,
            location=turn.survey.location(member.node),
        )
        for member in staying
    }
    known = [*hosts.values(), *(host for host in others.values() if host.node not in hosts)]
    placement = resize(
        staying, size, known, prepared, affinity, packed_on, topology_request_of(job.spec)
    )
    if need is None:
        return placement
    former = {member.rank: member.rank for member in placement.members} | dict(placement.renumbered)
    kept = {
        rank: turn.survey.gpu_of(job, generation.members[was])
        for rank, was in former.items()
        if rank not in placement.joining
    }
    pools = {name: host.gpus for name, host in hosts.items()}
    pools |= {
        member.node: GpuPool()
        for member in staying
        if member.node not in pools and generation.gpu_of(member)
    }
    gpus = gpus_for(
        placement.members, need, pools, kept, generation.gpus[len(generation.members) :]
    )
    return replace(placement, gpus=gpus)


def _spares(
    turn: Turn, job: Job, slots: _FreeSlots, wanted: int
) -> tuple[tuple[Member, ...], tuple[str, ...]]:
    """Return the positions and GPUs of up to ``wanted`` spares.

    An existing spare stays unless its node restarted without it, or its slot or GPU is no longer available.
    """
    assert job.generation is not None  # only settled jobs are considered
    first_rank = len(job.generation.members)
    if wanted == 0:
        return (), ()
    need, gpus = need_of(job), []
    members = job.generation.members
    version = turn.survey.worker_protocol(members)
    retained: list[Member] = []
    taken: Counter[str] = Counter()
    for spare in job.generation.spares:
        host = slots.hosts.get(spare.node)
        gpu = job.generation.gpu_of(spare)
        if host is None:  # a host that is busy with a rehearsal may be silent for a moment
            is_open = job.spec.script is not None and turn.survey.suspects((spare,))
        else:
            is_open = not host.closed and slots.is_beside(spare.node, members, version)
            is_open &= taken[spare.node] < host.free
            if need and host.gpus:
                is_open &= gpu in (device.uuid for device in host.gpus.free(need))
        if len(retained) < wanted and is_open and not turn.survey.gone(spare):
            taken[spare.node] += 1
            # A spare's rank is its index in the generation's list of GPUs.
            retained.append(replace(spare, rank=first_rank + len(retained)) if need else spare)
            gpus += [gpu] if need else []
    heard = [index for index, spare in enumerate(retained) if spare.node in slots.hosts]
    if len(retained) == wanted or len(heard) >= slots.free(members, version):
        return tuple(retained), tuple(gpus)
    hosts = without(
        slots.beside(members, version),
        (retained[index] for index in heard),
        (gpus[index] for index in heard if need),
    )
    if job.spec.script is not None:
        return script_spares.completed(turn, job, hosts, retained, gpus, wanted)
    beside = turn.survey.locations_of([*members, *retained])
    more, more_gpus = place_gpu_spares(
        wanted - len(retained),
        first_rank + len(retained),
        hosts,
        need,
        topology_request_of(job.spec),
        beside,
    )
    return (*retained, *more), (*gpus, *more_gpus)


def _nodes(members: Iterable[Member]) -> list[str]:
    return sorted(member.node for member in members)


def _places(members: Iterable[Member], gpus: Iterable[str]) -> list[tuple[str, int, str]]:
    uuids = iter(gpus)
    return sorted((member.node, member.incarnation, next(uuids, "")) for member in members)
