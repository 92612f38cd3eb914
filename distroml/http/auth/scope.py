"""A view of a node's services that is restricted to one caller's projects.

Handlers get only this view, so a handler that forgets to filter reveals nothing. Filtering is lazy: looking up a job
takes constant time.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, ValuesView
from operator import attrgetter
from typing import Any, TypeVar

from msgspec import Struct
from msgspec.structs import asdict, replace

from distroml.consensus.state import ClusterState
from distroml.errors import NotFound
from distroml.http.services import ObservedNode, Services
from distroml.model import Job
from distroml.model.accounts import ALL_PROJECTS, Caller
from distroml.model.commands import AnyCommand, Outcome, Requested, Write
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.scheduling.pending_reason import Obstacle
from distroml.runtime.coordinator.scheduling.scheduler import Schedule

_V = TypeVar("_V")


class ScopedServices:
    """``Services`` restricted to the projects that one request's caller may see.

    Members that take a job, or do not depend on projects, are delegated to the node unchanged.

    Args:
        absent_job: the job id in the request's path, if that job is missing or hidden from the caller. ``propose`` then
            returns an outcome without writing to the log.
    """

    __slots__ = ("_absent_job", "_address", "_caller", "_node")

    def __init__(
        self, node: Services, caller: Caller, address: str, absent_job: str | None = None
    ) -> None:
        self._node, self._caller, self._address = node, caller, address
        self._absent_job = absent_job

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._node, name)
        # Reaching __getattr__ costs an exception, so install a property for later lookups.
        setattr(ScopedServices, name, property(attrgetter(f"_node.{name}")))
        return member

    def state(self) -> ClusterState:
        whole, roles = self._node.state(), self._caller.roles
        if ALL_PROJECTS in roles:
            return whole
        fields = asdict(whole)
        fields["jobs"] = _Filtered(whole.jobs, lambda _, job: job.spec.project in roles)
        fields["projects"] = _Filtered(whole.projects, lambda name, _: name in roles)
        fields["saved_views"] = _Filtered(whole.saved_views, lambda name, _: name in roles)
        fields["datasets"] = _Filtered(whole.datasets, lambda name, _: name in roles)
        fields["dataset_tasks"] = _Filtered(
            whole.dataset_tasks, lambda _, task: task.project in roles
        )
        fields["leftovers"] = _Filtered(
            whole.leftovers, lambda _, leftover: leftover.project in roles
        )
        fields["loose"] = _Filtered(whole.loose, lambda _, files: files.project in roles)
        return _ScopedState(
            **fields, cluster_slots_used=whole.slots_used, cluster_gpus_used=whole.gpus_used
        )

    def job(self, job_id: str) -> Job | None:
        """Return a job if it is visible to the caller. This is a faster ``state().jobs.get``."""
        job, roles = self._node.state().jobs.get(job_id), self._caller.roles
        return job if job and (ALL_PROJECTS in roles or job.spec.project in roles) else None

    def observed(self) -> Mapping[str, ObservedNode]:
        observed = self._node.observed()
        if ALL_PROJECTS in self._caller.roles:
            return observed
        return {name: self._with_own_workers(node) for name, node in observed.items()}

    def newest_report(self, node: str) -> NodeReport | None:
        report = self._node.newest_report(node)
        return self._own_part(report) if report else None

    def waiting(self) -> Mapping[str, str]:
        return _Filtered(self._node.waiting(), lambda job_id, _: self.job(job_id) is not None)

    def schedule(self) -> Schedule:
        plan, roles = self._node.schedule(), self._caller.roles
        if ALL_PROJECTS in roles:
            return plan
        others = (tenant for name, tenant in plan.tenants.items() if name not in roles)
        their_nodes = {rank.node for tenant in others for gang in tenant.gangs for rank in gang}

        def own_part(obstacle: Obstacle) -> Obstacle:
            if obstacle.ahead and self.job(obstacle.ahead) is None:
                return Obstacle(obstacle.kind, hidden=True)
            return replace(obstacle, hidden=not their_nodes.isdisjoint(obstacle.nodes))

        return Schedule(
            placements={},
            waiting={key: reason for key, reason in plan.waiting.items() if self.job(key)},
            obstacles={
                key: own_part(obstacle) for key, obstacle in plan.obstacles.items() if self.job(key)
            },
            left=plan.left,
            shares={name: share for name, share in plan.shares.items() if name in roles},
            gpu_shares={name: share for name, share in plan.gpu_shares.items() if name in roles},
        )

    async def propose(self, command: AnyCommand, timeout_s: float) -> Outcome:
        """Propose a command on behalf of the caller, with its idempotency key scoped to that caller."""
        caller = self._caller
        if isinstance(command, Requested) and command.by is None:
            command = replace(command, by=caller.actor(self._address))
        prefix = self._key_prefix
        if isinstance(command, Write) and command.key is not None:
            command = replace(command, key=prefix + command.key)
        if self._absent_job is not None:
            return _without_job(self._node.state(), command, self._absent_job)
        outcome = await self._node.propose(command, timeout_s)
        return replace(outcome, detail=outcome.detail.replace(f"'{prefix}", "'", 1))

    def first_outcome(self, key: str | None, request_sha256: str) -> Outcome | None:
        """Return the recorded outcome of the caller's identical request with this idempotency key, if any.

        Only this node's copy of the state is consulted.
        """
        if key is None:
            return None
        return _first_outcome(self._node.state(), self._key_prefix + key, request_sha256)

    @property
    def _key_prefix(self) -> str:
        # Keys cannot contain spaces, so no caller can forge another caller's prefix.
        return f"{self._caller.subject} " if self._caller.subject else ""

    def _with_own_workers(self, node: ObservedNode) -> ObservedNode:
        if not node.report.workers:
            return node
        return _Observed(self._own_part(node.report), node.age_s, node.connected)

    def _own_part(self, report: NodeReport) -> NodeReport:
        return replace(
            report, workers=tuple(worker for worker in report.workers if self.job(worker.job_id))
        )


def _without_job(state: ClusterState, command: AnyCommand, job_id: str) -> Outcome:
    """Return the outcome of a write to a missing job: not found, or the original outcome for a retry.

    The request may be a retry of the write that removed the job.
    """
    if isinstance(command, Write) and (
        first := _first_outcome(state, command.key or "", command.request_sha256)
    ):
        return first
    return Outcome(state.index, NotFound.slug, f"There is no job '{job_id}'.")


def _first_outcome(state: ClusterState, key: str, request_sha256: str) -> Outcome | None:
    first = state.keys.get(key)
    if first is None or first.request_sha256 != request_sha256:
        return None
    return replace(first.outcome, replayed=True)


class _ScopedState(ClusterState, frozen=True, kw_only=True):
    cluster_slots_used: Callable[..., dict[str, int]]
    cluster_gpus_used: Callable[[], dict[tuple[str, str], str]]

    def slots_used(self, *, but_for: str | None = None) -> dict[str, int]:
        """Return the used slots per node across all projects, including those hidden from the caller."""
        return self.cluster_slots_used(but_for=but_for)

    def gpus_used(self) -> dict[tuple[str, str], str]:
        """Return the job on each used GPU across all projects. Hidden jobs have an empty id."""
        used = self.cluster_gpus_used()
        return {gpu: job_id if job_id in self.jobs else "" for gpu, job_id in used.items()}


class _Observed(Struct, frozen=True):
    report: NodeReport
    age_s: float
    connected: bool


class _Filtered(Mapping[str, _V]):
    """A lazy view of the entries of a mapping that satisfy a predicate."""

    __slots__ = ("_passes", "_whole")

    def __init__(self, whole: Mapping[str, _V], passes: Callable[[str, _V], bool]) -> None:
        self._whole, self._passes = whole, passes

    def __getitem__(self, key: str) -> _V:
        value = self._whole[key]
        if not self._passes(key, value):
            raise KeyError(key)
        return value

    def __iter__(self) -> Iterator[str]:
        return iter(self._passing())

    def __len__(self) -> int:
        return len(self._passing())

    def values(self) -> ValuesView[_V]:
        """Return the values in one pass. The inherited method would look up each key again."""
        return self._passing().values()

    def _passing(self) -> dict[str, _V]:
        passes = self._passes
        return {key: value for key, value in self._whole.items() if passes(key, value)}
