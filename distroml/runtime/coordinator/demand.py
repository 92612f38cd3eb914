"""How many slots the jobs would use if the cluster had them; autoscalers go by it. Pure."""

from __future__ import annotations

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


def slots_wanted(state: ClusterState, max_slots: int) -> int:
    """The slots in use and those that jobs lack, in a cluster that can grow to ``max_slots``.

    Jobs that more nodes would not start do not count: paused ones, those that wait for another job or their
    project's quota, and those that need more than ``max_slots``.
    """
    largest = max((node.slots for node in state.nodes.values()), default=0) or max_slots
    active = [job for job in state.active_jobs() if not _fits_no_node(job, largest)]
    active.sort(key=lambda job: (-job.spec.priority, job.submit_index))
    full = full_projects(state, present_part(state, state.index))
    tenants = tenants_of(state, active, full)
    jobs: dict[str, list[Job]] = {project: [] for project in tenants}
    for job in active:
        jobs[job.project].append(job)
    return min(max_slots, sum(_of_project(tenants[name], jobs[name], max_slots) for name in jobs))


def _fits_no_node(job: Job, largest: int) -> bool:
    """More nodes of the sizes that there are would not start such a job."""
    resources = job.spec.resources
    return job.status is JobStatus.QUEUED and resources.one_node and resources.fewest > largest


def _of_project(tenant: Tenant, jobs: list[Job], max_slots: int) -> int:
    """In the scheduler's order: waiting jobs start, then running ones grow and get their spares."""
    if tenant.full:
        return tenant.used.slots
    used = tenant.used
    sizes = [(job, usage_of(job).slots) for job in jobs if job.status in LIMITABLE]
    for job in (job for job in jobs if job.status is JobStatus.QUEUED and not job.awaits):
        least = least_of(job.spec)
        if least.slots > max_slots or exceeded(tenant.quota, least):
            continue
        if used.slots >= max_slots or exceeded(tenant.quota, least, used):
            break  # it holds back the jobs behind it
        used += least
        sizes.append((job, least.slots))
    for job, slots in sizes:
        used += _growth(tenant, used, job, slots)
    return used.slots


def _growth(tenant: Tenant, used: Usage, job: Job, slots: int) -> Usage:
    resources, gpus = job.spec.resources, takes_gpus(job.spec)
    lacking = resources.workers + resources.spares - slots
    return of_workers(workers_allowed(tenant.quota, used, lacking, gpus=gpus), gpus=gpus)
