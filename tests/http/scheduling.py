"""What the real scheduler makes of a ``MemoryNode``'s state, with all its nodes in good health."""

from __future__ import annotations

from distroml.consensus.accounting.usage import takes_gpus, usage_of
from distroml.consensus.state import ClusterState
from distroml.model import WAITING, JobStatus
from distroml.runtime.coordinator.scheduling.fair_share import tenants_of
from distroml.runtime.coordinator.scheduling.placement import Request
from distroml.runtime.coordinator.scheduling.queue_window import relevant_state
from distroml.runtime.coordinator.scheduling.scheduler import Schedule, schedule
from distroml.runtime.coordinator.scheduling.topology.hosts import Host


def schedule_in(whole: ClusterState) -> Schedule:
    state = relevant_state(whole, whole.index)
    active = [job for job in state.active_jobs() if not job.awaits]
    requests = [
        Request(
            job_id=job.job_id,
            project=job.project,
            workers=job.spec.resources.workers,
            fewest=job.spec.resources.fewest,
            gpus=takes_gpus(job.spec),
            priority=job.spec.priority,
            submit_index=job.submit_index,
            recovering=job.status is JobStatus.RECOVERING,
            admitted=usage_of(job).slots,
        )
        for job in active
        if job.status in WAITING
    ]
    used = state.slots_used()
    hosts = [
        Host(node=name, incarnation=1, slots=node.slots, free=node.slots - used.get(name, 0))
        for name, node in state.nodes.items()
    ]
    return schedule(requests, hosts, tenants_of(state, active, frozenset()))
