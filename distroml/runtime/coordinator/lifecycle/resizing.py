"""Where ranks and spares of running jobs should be, given what is free: growth, drained nodes, spares.

Pure; used by ``reconciler``, once the queue was served. A change is made by a planned generation: nobody
loses a step, and it counts as no restart. The state comes from the ranks that stay, so at least one does, and a holder of
each piece.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from distroml.consensus.accounting.usage import of_workers, spares_of, takes_gpus, workers_allowed
from distroml.model import Job, JobStatus, Member
from distroml.runtime.coordinator.decisions import Turn
from distroml.runtime.coordinator.monitoring.facts import sighting_of
from distroml.runtime.coordinator.monitoring.worker_versions import free_slots, of_version
from distroml.runtime.coordinator.scheduling.connectivity import reachable_from
from distroml.runtime.coordinator.scheduling.eligibility import barred_for, closed_to
from distroml.runtime.coordinator.scheduling.fair_share import Tenant
from distroml.runtime.coordinator.scheduling.holders import affinity_of, hold_all_pieces
from distroml.runtime.coordinator.scheduling.node_survey import Survey
from distroml.runtime.coordinator.scheduling.placement import (
    Host,
    Placement,
    place_spares,
    resize,
    without,
)


class _FreeSlots:
    """The free slots while changes are being decided, also by worker version.

    Most jobs are where they should be, and most others find no free slot: with hundreds of them,
    neither case can afford to scan all nodes.
    """

    def __init__(self, hosts: Mapping[str, Host]) -> None:
        self.hosts = dict(hosts)
        self._free = free_slots(hosts.values())
        self._all_connect = not any(host.apart for host in hosts.values())

    def open_to(self, job: Job, survey: Survey) -> _FreeSlots:
        """The part that a running job may use; a view that is not to be taken from."""
        slots = self
        if job.spec.resources.one_node and job.generation is not None:
            node = job.generation.members[0].node
            slots = _FreeSlots({node: self.hosts[node]} if node in self.hosts else {})
        barred = barred_for(job, survey).nodes
        return _FreeSlots(closed_to(barred, slots.hosts)) if barred else slots

    def beside(self, members: Sequence[Member], version: int | None) -> Mapping[str, Host]:
        """The nodes that have this worker version and can connect with ``members``."""
        return reachable_from(of_version(self.hosts, version), (one.node for one in members))

    def is_beside(self, node: str, members: Sequence[Member], version: int | None) -> bool:
        """Whether ``node`` is among those that ``beside`` returns."""
        host = self.hosts.get(node)
        if host is None or host.worker_protocol != version:
            return False
        return self._all_connect or node in self.beside(members, version)

    def free(self, members: Sequence[Member], version: int | None) -> int:
        """Slots that newcomers can have there."""
        if version is None:
            return 0
        if self._all_connect:
            return self._free.get(version, 0)
        return free_slots(self.beside(members, version).values()).get(version, 0)

    def take(self, members: Iterable[Member]) -> None:
        """Mark these members' slots, which must be free, as taken."""
        for member in members:
            host = self.hosts[member.node]
            self.hosts[member.node] = replace(host, free=host.free - 1)
            self._free[host.worker_protocol] -= 1


def changes(turn: Turn) -> dict[str, Placement]:
    """The target placement of each job that should change. If its members are the same, only spares
    change."""
    slots, tenants = _FreeSlots(turn.schedule.left), dict(turn.schedule.tenants)
    jobs = [job for job in turn.active if _is_settled(turn, job)]
    jobs.sort(
        key=lambda job: (
            tenants[job.project].load,
            job.project,
            -job.spec.priority,
            job.submit_index,
        )
    )
    found: dict[str, Placement] = {}
    for job in jobs:
        tenant = tenants[job.project]
        if not _may_change(turn, job):
            continue
        own = slots.open_to(job, turn.survey)
        placement = _moved(turn, job, own) or _grown(turn, job, own, tenant)
        if placement is not None and job.generation is not None:
            slots.take(m for m in placement.members if m.rank in placement.joining)
            more = max(0, len(placement.members) - len(job.generation.members))
            tenants[job.project] = tenant.using(of_workers(more, gpus=takes_gpus(job.spec)))
            found[job.job_id] = placement
    with_spares = [job for job in jobs if job.spec.resources.spares and job.job_id not in found]
    return found | _spare_changes(turn, with_spares, slots, tenants)


def _spare_changes(
    turn: Turn, jobs: Sequence[Job], slots: _FreeSlots, tenants: dict[str, Tenant]
) -> dict[str, Placement]:
    """Spares get what ranks have left of slots and quotas, in the order of ``jobs``."""
    for job in jobs:
        tenant = tenants[job.project]
        tenants[job.project] = replace(tenant, spares=tenant.spares - spares_of(job))
    found = {}
    for job in jobs:
        assert job.generation is not None  # only settled jobs are considered
        tenant, gpus = tenants[job.project], takes_gpus(job.spec)
        wanted = tenant.spares_allowed(job.spec.resources.spares, gpus=gpus)
        spares = _spares(turn, job, slots.open_to(job, turn.survey), wanted)
        slots.take(spares)
        tenants[job.project] = tenant.with_spares(len(spares), gpus=gpus)
        if _places(spares) != _places(job.generation.spares):
            found[job.job_id] = Placement(job.generation.members, spares=spares)
    return found


def _is_settled(turn: Turn, job: Job) -> bool:
    """Whether all its ranks train on nodes that are reachable, and no change is under way."""
    if job.spec.script is not None:
        return False  # no rank could hand its state to another: it starts again as a whole (``migration``)
    generation = job.generation
    if generation is None or generation.running_at is None or job.outgoing is not None:
        return False
    if generation.vacated:
        return False
    views = [turn.survey.views.get(member.node) for member in generation.members]
    heard = all(view is not None and view.speaks for view in views)
    return heard and job.status in (JobStatus.RUNNING, JobStatus.CHECKPOINTING)


def _may_change(turn: Turn, job: Job) -> bool:
    members = job.generation.members if job.generation else ()
    return len(members) < job.spec.resources.workers or any(map(turn.survey.to_move, members))


def _moved(turn: Turn, job: Job, slots: _FreeSlots) -> Placement | None:
    """Places for a job that has to leave drained nodes, as far as there is capacity; with fewer ranks if that is allowed."""
    assert job.generation is not None  # only settled jobs are considered
    members = job.generation.members
    going = [member for member in members if turn.survey.to_move(member)]
    if not going:
        return None
    staying = [member for member in members if member not in going]
    if not hold_all_pieces(job.spec, job.generation, staying):
        return None  # it moves by way of a checkpoint (``migration``)
    version = turn.survey.worker_protocol(members)
    free = slots.free(members, version)
    if not staying and free == 0:
        return None
    # The last ranks that hold the state leave only once others have it, and only as many as can be
    # spared.
    spared = len(staying) + min(len(going), free)
    held_back = max(0 if staying else 1, job.spec.resources.fewest - spared)
    staying, going = [*staying, *going[:held_back]], going[held_back:]
    if not going or not staying:
        return None
    size = len(staying) + min(len(going), free)
    alike = slots.beside(members, version)
    return resize(
        staying, size, alike.values(), _nodes(job.generation.spares), affinity_of(job.spec)
    )


def _grown(turn: Turn, job: Job, slots: _FreeSlots, tenant: Tenant) -> Placement | None:
    assert job.generation is not None  # only settled jobs are considered
    generation = job.generation
    missing = job.spec.resources.workers - len(generation.members)
    if missing <= 0 or not turn.schedule.may_grow(job.project):
        return None
    if turn.schedule.blocked:
        slots = _FreeSlots(closed_to(turn.schedule.blocked, slots.hosts))
    version = turn.survey.worker_protocol(generation.members)
    free = slots.free(generation.members, version)
    free = workers_allowed(tenant.quota, tenant.used, free, gpus=takes_gpus(job.spec))
    if free <= 0:
        return None
    settings = turn.settings
    tried = generation.planned and not generation.joining
    pause_s = settings.regrow_pause_s if tried else settings.grow_pause_s
    if turn.now.monotonic_s - sighting_of(job, turn.facts).generation_since_s < pause_s:
        return None
    size = len(generation.members) + min(missing, free)
    alike = slots.beside(generation.members, version)
    return resize(
        generation.members, size, alike.values(), _nodes(generation.spares), affinity_of(job.spec)
    )


def _spares(turn: Turn, job: Job, slots: _FreeSlots, wanted: int) -> tuple[Member, ...]:
    """Places of spares: as many as are wanted and fit. Present ones stay unless their node has restarted without
    them.
    """
    assert job.generation is not None  # only settled jobs are considered
    first_rank = len(job.generation.members)
    if wanted == 0:
        return ()
    members = job.generation.members
    version = turn.survey.worker_protocol(members)
    kept: list[Member] = []
    taken: Counter[str] = Counter()
    for spare in job.generation.spares:
        host = slots.hosts.get(spare.node)
        if host is None or host.closed or not slots.is_beside(spare.node, members, version):
            continue
        if len(kept) < wanted and taken[spare.node] < host.free and not turn.survey.gone(spare):
            taken[spare.node] += 1
            kept.append(spare)
    if len(kept) == wanted or len(kept) >= slots.free(members, version):
        return tuple(kept)
    alike = without(slots.beside(members, version), kept)
    return (*kept, *place_spares(wanted - len(kept), first_rank + len(kept), alike))


def _nodes(members: tuple[Member, ...]) -> list[str]:
    return sorted(member.node for member in members)


def _places(members: tuple[Member, ...]) -> list[tuple[str, int]]:
    return sorted((member.node, member.incarnation) for member in members)
