"""How many slots the jobs would use if the cluster had them; autoscalers go by it. Pure."""

from __future__ import annotations

from typing import NamedTuple

from distroml.consensus.state import ClusterState
from distroml.consensus.usage import (
    Usage,
    exceeded,
    least_of,
    of_workers,
    takes_gpus,
    usage_of,
    workers_allowed,
)
from distroml.model import LIMITABLE, Job, JobStatus
from distroml.runtime.coordinator.fair_share import Tenant, tenants_of
from distroml.runtime.coordinator.queue_window import present_part
from distroml.runtime.coordinator.storage_quota import full_projects


class Demand(NamedTuple):
    slots: int
    """Those in use and those that jobs lack."""
    one_node: list[int]
    """For each of these jobs that waits for slots on one node, the fewest that it needs; those that recover first."""


def demand_of(state: ClusterState, max_slots: int, node_slots: int | None = None) -> Demand:
    """What jobs want of a cluster that can grow to ``max_slots``, by nodes of ``node_slots`` (None: of any size).

    Jobs that more nodes would not start do not count: paused ones, those that wait for another job or their
    project's quota, those that need more than ``max_slots``, and those that need more than ``node_slots`` on one node.
    """
    per_node = max_slots if node_slots is None else node_slots
    active = [job for job in state.active_jobs() if not _fits_no_new_node(job, per_node)]
    active.sort(key=lambda job: (-job.spec.priority, job.submit_index))
    full = full_projects(state, present_part(state, state.index))
    tenants = tenants_of(state, active, full)
    jobs: dict[str, list[Job]] = {project: [] for project in tenants}
    for job in active:
        jobs[job.project].append(job)
    slots, waiting = 0, [job for job in active if job.status is JobStatus.RECOVERING]
    for name, own in jobs.items():
        wanted, starting = _of_project(tenants[name], own, max_slots, per_node)
        slots += wanted
        waiting += starting
    resources = (job.spec.resources for job in waiting)
    return Demand(min(max_slots, slots), [one.fewest for one in resources if one.one_node])


def _fits_no_new_node(job: Job, per_node: int) -> bool:
    resources = job.spec.resources
    return job.status is JobStatus.QUEUED and resources.one_node and resources.fewest > per_node


def _of_project(
    tenant: Tenant, jobs: list[Job], max_slots: int, per_node: int
) -> tuple[int, list[Job]]:
    """Its slots, and the jobs that would start. In the scheduler's order: those start, then all grow and get their spares."""
    if tenant.full:
        return tenant.used.slots, []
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
    return used.slots, starting


def _growth(tenant: Tenant, used: Usage, job: Job, slots: int, per_node: int) -> Usage:
    resources, gpus = job.spec.resources, takes_gpus(job.spec)
    lacking = resources.workers + resources.spares - slots
    if resources.one_node:
        lacking = min(lacking, max(0, per_node - slots))
    return of_workers(workers_allowed(tenant.quota, used, lacking, gpus=gpus), gpus=gpus)
