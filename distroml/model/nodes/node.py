"""The replicated record of a node, and its statuses."""

from __future__ import annotations

from collections.abc import Mapping
from enum import StrEnum

from msgspec import Struct

from distroml.model.jobs.generations import Generation, Member
from distroml.model.jobs.job import Job
from distroml.model.nodes.gpus import Gpu, GpuState
from distroml.model.nodes.host_failures import HostFailures
from distroml.model.nodes.locations import NOWHERE, Location


class NodeStatus(StrEnum):
    """The membership status of a node, as recorded in the replicated state."""

    ALIVE = "ALIVE"
    DRAINING = "DRAINING"
    LOST = "LOST"
    LEFT = "LEFT"


GONE = frozenset({NodeStatus.LOST, NodeStatus.LEFT})
"""States of a node that does not run."""


class Node(Struct, frozen=True, gc=False, kw_only=True):
    """One host's ``distroml-node``, as registered through the log."""

    name: str
    incarnation: int
    """Restart counter of the node; a member of a generation is bound to it."""
    http: str
    """Base URL of its API, such as ``http://127.0.0.1:8101``."""
    slots: int
    status: NodeStatus = NodeStatus.ALIVE
    reason: str = ""
    registered_at: float = 0.0
    changed_at: float = 0.0
    drained: bool = False
    """A drain was requested and not undone, so the node gets no ranks, whatever its status."""
    workers_since: int = 0
    """The incarnation whose agent spawned the node's running workers, or 0 for the current one."""
    drain_deadline: float | None = None
    """When the node must be empty, in Unix seconds of the node's own clock."""
    failures: HostFailures = HostFailures()
    gpus: tuple[Gpu, ...] | None = None
    """The node's GPUs, or None if its agent has not detected them. Workers then claim whichever GPU is free."""
    location: Location = NOWHERE
    labels: dict[str, str] = {}
    """The labels of a ``distroml-run``'s node, which all hosts need without its reports. Other nodes have none here."""

    def gpu(self, uuid: str) -> Gpu | None:
        return next((gpu for gpu in self.gpus or () if gpu.uuid == uuid), None)

    def holds(self, member: Member) -> bool:
        """Return whether a worker that was assigned to this node in ``member.incarnation`` may still be running."""
        return (self.workers_since or self.incarnation) <= member.incarnation <= self.incarnation


def faulty_hosts(nodes: Mapping[str, Node], job: Job, generation: Generation) -> list[str]:
    """Return the nodes of a generation whose host or assigned GPU the job must avoid for wrong results."""
    names = set()
    for member in generation.members:
        node = nodes.get(member.node)
        if node is None or not node.failures.is_marked:
            continue
        gpu = node.gpu(uuid := generation.gpu_of(member))
        is_out = gpu is not None and gpu.state is GpuState.QUARANTINED
        has_erred = any(mark.is_fault and mark.gpu == uuid for mark in node.failures.marks)
        has_faulty_gpu = (is_out and has_erred) or uuid in job.health.faulty_gpus
        if has_faulty_gpu or node.failures.is_faulty_for(job.project, job.job_id):
            names.add(node.name)
    return sorted(names)


def find_gpu(nodes: Mapping[str, Node], name: str, uuid: str) -> Gpu | None:
    """Return the GPU ``uuid`` of the node ``name``, or None if either does not exist."""
    return nodes[name].gpu(uuid) if name in nodes else None
