"""Each project's usage, and its fair share of slots and GPUs. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence, Set
from fractions import Fraction

from msgspec import Struct
from msgspec.structs import replace

from distroml.consensus.accounting.usage import (
    Usage,
    exceeded,
    of_workers,
    spares_of,
    total,
    usage_of,
    workers_allowed,
)
from distroml.consensus.state import ClusterState
from distroml.model import ADMITTED, Job, Member
from distroml.model.projects import Project, Quota
from distroml.runtime.coordinator.scheduling.placement import Request


class Tenant(Struct, frozen=True, kw_only=True):
    """A project with its current usage and scheduling state."""

    project: Project
    used: Usage = Usage()
    spares: Usage = Usage()
    """The usage of spares, counted separately from ``used`` because spares yield to ranks."""
    debt: float = 0.0
    """The tie-breaker between equally loaded projects; see ``ClusterState.start_debts``."""
    full: bool = False
    """Whether the project has reached its storage quota."""
    releasing: bool = False
    """Whether one of the project's jobs is about to release its slots."""
    claim: str = ""
    """The id of the job that keeps its position among projects until it starts; see ``ClusterState.claims``."""
    claim_place: int = 0
    """The number of other projects whose jobs claimed their queue position earlier."""
    gangs: tuple[tuple[Member, ...], ...] = ()
    """The members of each admitted job that was not backfilled."""
    backfill: Usage = Usage()
    """The part of ``used`` that belongs to backfilled jobs."""
    filled: frozenset[str] = frozenset()
    """The nodes on which the project's backfilled jobs run."""

    @property
    def used_in_turn(self) -> Usage:
        return self.used - self.backfill if self.filled else self.used

    @property
    def quota(self) -> Quota:
        return self.project.quota

    @property
    def load(self) -> float:
        """The project's used slots divided by its weight. The project with the lowest load is served first."""
        return self.used.slots / self.project.weight

    def using(self, more: Usage) -> Tenant:
        return replace(self, used=self.used + more)

    def with_spares(self, count: int, *, gpus: bool) -> Tenant:
        return replace(self, spares=self.spares + of_workers(count, gpus=gpus))

    def ranks_allowed(self, request: Request) -> int:
        """Return the most ranks that the quota allows a job; a recovering job retains its former size."""
        more = request.workers - request.admitted
        return request.admitted + workers_allowed(self.quota, self.used, more, gpus=request.gpus)

    def spares_allowed(self, wanted: int, *, gpus: bool) -> int:
        return workers_allowed(self.quota, self.used + self.spares, wanted, gpus=gpus)


def tenants_of(state: ClusterState, active: Iterable[Job], full: Set[str]) -> dict[str, Tenant]:
    """Return the scheduling state of each project with active jobs; ``full`` lists those out of storage."""
    admitted: defaultdict[str, list[Job]] = defaultdict(list)
    for job in active:
        own = admitted[job.project]
        if job.status in ADMITTED:
            own.append(job)
    passed = {name: [job for job in jobs if job.out_of_turn] for name, jobs in admitted.items()}
    places = {name: place for place, name in enumerate(state.claims)}
    return {
        name: Tenant(
            project=state.project(name) or Project(name=name),
            used=total(map(usage_of, jobs)),
            spares=total(spares_of(job) for job in jobs if job.spec.resources.spares),
            debt=state.start_debts.get(name, 0.0),
            full=name in full,
            releasing=any(job.should_release_slots for job in jobs),
            claim=state.claims.get(name, ""),
            claim_place=places.get(name, 0),
            gangs=tuple(
                [job.generation.members for job in jobs if job.generation and not job.out_of_turn]
            ),
            backfill=total(map(usage_of, passed[name])),
            filled=frozenset(
                member.node
                for job in passed[name]
                if job.generation
                for member in job.generation.members
            ),
        )
        for name, jobs in admitted.items()
    }


def fair_shares(
    slots: int, tenants: Mapping[str, Tenant], lines: Mapping[str, Sequence[Request]]
) -> dict[str, Fraction]:
    """Divide ``slots`` among the projects by weighted max-min fairness.

    ``lines`` holds each project's queue of waiting jobs. Slots that one project cannot use go to the others.
    """
    demands = {
        name: _demand(tenant, lines.get(name, ()), slots) for name, tenant in tenants.items()
    }
    weights = {name: tenant.project.weight for name, tenant in tenants.items()}
    left, weight = Fraction(slots), sum(weights.values())
    shares = {}
    for name in sorted(tenants, key=lambda name: demands[name] / weights[name]):
        shares[name] = min(Fraction(demands[name]), left * weights[name] / weight)
        left, weight = left - shares[name], weight - weights[name]
    return shares


def fair_gpu_shares(
    gpus: int, tenants: Mapping[str, Tenant], lines: Mapping[str, Sequence[Request]]
) -> dict[str, Fraction]:
    """Divide ``gpus`` among the projects by weighted max-min fairness.

    GPUs need shares of their own, since a project may hold all of them while using few slots.
    """
    using = {
        name: replace(tenant, used=replace(tenant.used, slots=tenant.used.gpus))
        for name, tenant in tenants.items()
    }
    asking = {name: [request for request in line if request.gpus] for name, line in lines.items()}
    return fair_shares(gpus, using, asking)


def _demand(tenant: Tenant, queue: Iterable[Request], slots: int) -> int:
    """Return the slots that a project would use if it had the cluster to itself."""
    for request in queue:
        if tenant.full or tenant.used.slots >= slots:
            break
        if request.least <= slots and not exceeded(
            tenant.quota, request.usage(request.least), tenant.used
        ):
            tenant = tenant.using(request.usage(tenant.ranks_allowed(request)))
    return tenant.used.slots
