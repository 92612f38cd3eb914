"""The number of slots that jobs would use if the cluster had them, for autoscalers. Pure."""

from __future__ import annotations

import functools
import math
from collections.abc import Mapping, Sequence, Set
from fractions import Fraction
from typing import NamedTuple

from msgspec.structs import replace

from distroml.consensus.accounting.usage import (
    Usage,
    exceeded,
    least_of,
    of_workers,
    takes_gpus,
    usage_of,
    workers_allowed,
)
from distroml.consensus.state import ClusterState
from distroml.model import LIMITABLE, Job, JobStatus
from distroml.model.nodes.inventory import Inventory
from distroml.runtime.coordinator.checkpoints.storage_quota import full_projects
from distroml.runtime.coordinator.scheduling.eligibility import suits
from distroml.runtime.coordinator.scheduling.fair_share import Tenant, tenants_of
from distroml.runtime.coordinator.scheduling.needs import Needs, needs_of
from distroml.runtime.coordinator.scheduling.queue_window import relevant_state


class Demand(NamedTuple):
    slots: int
    """The slots in use plus those wanted. GPUs are converted at the nodes' ratio of slots per GPU."""
    one_node: list[int]
    """The minimum size of each waiting single-node job, recovering jobs first."""


class PoolDemand(NamedTuple):
    """The demand seen by an autoscaler that manages one pool of identical nodes."""

    demand: Demand
    pool_slots: int
    """The slots wanted by jobs that no node outside the pool suits."""
    unsuited: int
    """The number of queued jobs that a new node would not suit."""


def pool_demand_of(
    state: ClusterState,
    max_slots: int,
    node_slots: int | None,
    prefix: str,
    up: Mapping[str, Inventory],
) -> PoolDemand:
    """Return the demand for the pool of nodes whose names start with ``prefix``.

    New nodes are assumed to match the pool's nodes in ``up``, or to suit any job if there are none.
    """
    pool = [(prefix, inventory) for name, inventory in up.items() if name.startswith(prefix)]
    others = [(name, inventory) for name, inventory in up.items() if not name.startswith(prefix)]
    unsuited = _unsuited(state, pool) if pool else set()
    confined = {job_id: state.jobs[job_id] for job_id in _unsuited(state, others)}
    return PoolDemand(
        demand_of(state, max_slots, node_slots, unsuited),
        demand_of(replace(state, jobs=confined), max_slots, node_slots, unsuited).slots,
        sum(state.jobs[job_id].status is JobStatus.QUEUED for job_id in unsuited),
    )


def _unsuited(state: ClusterState, nodes: Sequence[tuple[str, Inventory]]) -> set[str]:
    """Return the ids of the active jobs that none of these nodes suits."""

    @functools.cache
    def is_met(needs: Needs) -> bool:
        return any(suits(needs, name, inventory) for name, inventory in nodes)

    return {job.job_id for job in state.active_jobs() if not is_met(needs_of(job))}


def demand_of(
    state: ClusterState,
    max_slots: int,
    node_slots: int | None = None,
    unsuited: Set[str] = frozenset(),
) -> Demand:
    """Return the jobs' demand on a cluster that can grow to ``max_slots``.

    New nodes have ``node_slots`` slots, or any number if that is None. Jobs that more nodes would not start are
    excluded: those that are paused, wait for another job or for quota, or exceed ``max_slots`` in total or
    ``node_slots`` on one node. Jobs in ``unsuited`` count only with their current usage.
    """
    per_node = max_slots if node_slots is None else node_slots
    active = [job for job in state.active_jobs() if not _fits_no_new_node(job, per_node)]
    active.sort(key=lambda job: (-job.spec.priority, job.submit_index))
    full = full_projects(state, relevant_state(state, state.index))
    tenants = tenants_of(state, active, full)
    active = [job for job in active if job.job_id not in unsuited]
    jobs: dict[str, list[Job]] = {project: [] for project in tenants}
    for job in active:
        jobs[job.project].append(job)
    total, waiting = Usage(), [job for job in active if job.status is JobStatus.RECOVERING]
    for name, own in jobs.items():
        wanted, starting = _of_project(tenants[name], own, max_slots, per_node)
        total += wanted
        waiting += starting
    resources = (job.spec.resources for job in waiting)
    slots = max(total.slots, math.ceil(total.gpus * _slots_per_gpu(state)))
    return Demand(
        min(max_slots, slots), [request.fewest for request in resources if request.one_node]
    )


def _slots_per_gpu(state: ClusterState) -> Fraction:
    """Return the ratio of slots to GPUs on the nodes whose GPUs are known.

    Without this factor, jobs that wait for GPUs while slots are free would request no new node.
    """
    nodes = [node for node in state.nodes.values() if node.gpus and node.slots]
    gpus = sum(len(node.gpus or ()) for node in nodes)
    return Fraction(sum(node.slots for node in nodes), gpus) if gpus else Fraction(1)


def _fits_no_new_node(job: Job, per_node: int) -> bool:
    resources = job.spec.resources
    return job.status is JobStatus.QUEUED and resources.one_node and resources.fewest > per_node


def _of_project(
    tenant: Tenant, jobs: list[Job], max_slots: int, per_node: int
) -> tuple[Usage, list[Job]]:
    """Return a project's usage with enough capacity, and the queued jobs that would start.

    As in the scheduler, queued jobs start first; then all jobs grow and get their spares.
    """
    if tenant.full:
        return tenant.used, []
    used, starting = tenant.used, []
    sizes = [(job, usage_of(job).slots) for job in jobs if job.status in LIMITABLE]
    for job in (job for job in jobs if job.status is JobStatus.QUEUED and not job.awaits):
        least = least_of(job.spec)
        if least.slots > max_slots or exceeded(tenant.quota, least):
            continue
        if used.slots >= max_slots or exceeded(tenant.quota, least, used):
            break  # it holds back the jobs behind it
        used += least
        starting.append(job)
        sizes.append((job, least.slots))
    for job, slots in sizes:
        used += _growth(tenant, used, job, slots, per_node)
    return used, starting


def _growth(tenant: Tenant, used: Usage, job: Job, slots: int, per_node: int) -> Usage:
    resources, gpus = job.spec.resources, takes_gpus(job.spec)
    missing = resources.workers + resources.spares - slots
    if resources.one_node:
        missing = min(missing, max(0, per_node - slots))
    return of_workers(workers_allowed(tenant.quota, used, missing, gpus=gpus), gpus=gpus)
