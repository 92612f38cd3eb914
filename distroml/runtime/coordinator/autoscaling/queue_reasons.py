"""Pool status remarks for the messages that explain why jobs wait for slots. Pure.

Members of any project can read these messages, so they never quote a provider's output.
"""

from __future__ import annotations

from collections import Counter
from typing import Final

from msgspec.structs import replace

from distroml.common.text.quantities import counted
from distroml.consensus.handlers.pools import awaits_confirmation
from distroml.consensus.state import ClusterState
from distroml.model import GONE, Job, NodeStatus
from distroml.model.nodes.pools import COMING, HostStatus, Pool
from distroml.runtime.coordinator.autoscaling.defects import defect_of
from distroml.runtime.coordinator.autoscaling.packing import MAX_NAMED_POOLS
from distroml.runtime.coordinator.autoscaling.supply import template_of
from distroml.runtime.coordinator.scheduling.needs import Needs, needs_of
from distroml.runtime.coordinator.scheduling.pending_reason import WaitKind, remedy
from distroml.runtime.coordinator.scheduling.scheduler import Schedule

_SHORT_OF_SLOTS: Final = (WaitKind.SLOTS, WaitKind.TOO_LARGE)


def with_pools(plan: Schedule, state: ClusterState) -> Schedule:
    """Return the schedule with a remark on the pools for each job that lacks slots."""
    if not state.pools:
        return plan
    remarks, waiting = _Remarks(state), dict(plan.waiting)
    for job_id, reason in plan.waiting.items():
        if plan.obstacles[job_id].kind in _SHORT_OF_SLOTS:
            waiting[job_id] = remarks.added_to(reason, state.jobs[job_id])
    return replace(plan, waiting=waiting)


class _Remarks:
    """A builder of pool status remarks for waiting jobs, cached per pool and per set of needs."""

    def __init__(self, state: ClusterState) -> None:
        self._pools = sorted(state.pools.values(), key=lambda pool: -pool.settings.priority)
        self._kinds = {pool.name: template_of(pool) for pool in self._pools}
        self._activities = {pool.name: _activity(state, pool) for pool in self._pools}
        self._lacks: dict[Needs, dict[str, str]] = {}

    def added_to(self, reason: str, job: Job) -> str:
        needs, resources = needs_of(job), job.spec.resources
        if needs not in self._lacks:
            self._lacks[needs] = {name: kind.lack(needs) for name, kind in self._kinds.items()}
        suited, unsuited, capacity = [], [], 0
        for pool in self._pools:
            size = self._kinds[pool.name].size(gpus=needs.gpus is not None)
            if lack := self._lacks[needs][pool.name]:
                unsuited.append(lack.replace("{}", f"pool {pool.name}"))
            elif resources.one_node and size < resources.fewest:
                unsuited.append(f"a host of pool {pool.name} holds only {counted(size, 'worker')}")
            else:
                suited.append(f"pool {pool.name} {self._activities[pool.name]}")
                capacity += size * pool.limits[1]
        if capacity >= resources.fewest:  # nobody has to start nodes by hand
            reason = reason.removesuffix(f"; {remedy(resources.fewest)}")
        return "; ".join([reason, *(suited or unsuited)[:MAX_NAMED_POOLS]])


def _activity(state: ClusterState, pool: Pool) -> str:
    if pool.removing:
        return "is being removed"
    if awaits_confirmation(state, pool):
        return "adds no hosts until an admin confirms the restore"
    if pool.trouble:
        return "cannot use its provider ('distroml doctor' tells an admin why)"
    if coming := pool.having(*COMING):
        return f"is starting {counted(len(coming), 'host')}"
    if pool.failures:
        return f"will try again, since {pool.failure.partition(':')[0]}"
    limit = pool.limits[1]
    if pool.size < limit:
        return f"may add {counted(limit - pool.size, 'host')} with {counted(pool.settings.slots, 'slot')}"
    conditions = Counter(filter(None, (_condition(state, pool, name) for name in pool.hosts)))
    details = ", ".join(f"{count} {condition}" for condition, count in conditions.items())
    return f"is at its maximum of {counted(limit, 'host')}" + (f" ({details})" if details else "")


def _condition(state: ClusterState, pool: Pool, name: str) -> str:
    """Return why a host counts toward its pool's limit without being fully usable; otherwise empty."""
    host, node = pool.hosts[name], state.nodes.get(name)
    if host.only_copy:
        return "kept for files that no other node has"
    if host.status is not HostStatus.RUNNING:
        return "" if host.status is HostStatus.TERMINATED else "being terminated"
    if node is None or node.status in GONE:
        return f"down, and replaced after {pool.settings.join_timeout_s:g} s"
    is_closed = node.status is NodeStatus.DRAINING
    return "to be replaced" if defect_of(pool, node, is_closed=is_closed) else ""
