"""Client methods for the cluster and its nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal
from urllib.parse import quote

import msgspec

from distroml.client.calls.base import Calls, blocking

if TYPE_CHECKING:
    from distroml.client import types


class ClusterCalls(Calls):
    """The ``AsyncClient`` methods for the cluster, its nodes and their GPUs."""

    async def nodes(self, *, brief: bool = False) -> types.NodeList:
        """List all nodes of the cluster.

        With ``brief``, a learner of a ``distroml-run`` with more than 16 nodes may omit what other learners report.
        """
        return await self._call(
            "GET", "/api/cluster/nodes", params={"brief": "true"} if brief else None
        )

    async def node(self, name: str) -> types.NodeDetail:
        """Return a node's details: its disks, GPUs, certificates, workers and the incidents that started there.

        Raises:
            NotFound: there is no such node.
        """
        return await self._call("GET", f"/api/cluster/nodes/{quote(name, safe='')}")

    async def node_history(
        self, name: str, span: Literal["hour", "day"] = "hour"
    ) -> types.NodeHistory:
        """Return a node's CPU, memory, disk and slot usage over the last hour or day.

        The history reaches back at most to the start of the responding node.

        Raises:
            NotFound: there is no such node.
        """
        path = f"/api/cluster/nodes/{quote(name, safe='')}/history"
        return await self._call("GET", path, params={"span": span})

    async def remove_node(self, name: str) -> types.NodeList:
        """Remove a learner that has left or is lost, and return the remaining nodes.

        Raises:
            NotFound: there is no such node.
            Conflict: the node is running or is a voter, or an active job last ran there.
        """
        return await self._call("DELETE", f"/api/cluster/nodes/{quote(name, safe='')}")

    async def attention(self, failed_within_s: int | None = None) -> types.AttentionList:
        """List what needs attention: failed and stalled jobs and, for cluster admins, ``doctor`` findings.

        Args:
            failed_within_s: omit jobs that failed longer ago than this; default: one day.
        """
        params = {"failed_within_s": failed_within_s}
        return await self._call("GET", "/api/attention", params=params)

    async def workers(self) -> types.WorkerList:
        """List all worker processes in the cluster."""
        return await self._call("GET", "/api/cluster/workers")

    async def resources(self) -> types.ResourcesView:
        """Return the slot, memory and CPU usage of each node."""
        return await self._call("GET", "/api/cluster/resources")

    async def demand(
        self,
        max_slots: int | None = None,
        node_slots: int | None = None,
        node_prefix: str | None = None,
    ) -> types.DemandView:
        """Return how many slots jobs would use if the cluster could grow.

        Args:
            max_slots: the number of slots that the cluster could grow to.
            node_slots: the number of slots of each new node.
            node_prefix: assume that new nodes have the labels, secrets and packages of the nodes with this name prefix.
        """
        params = {"max_slots": max_slots, "node_slots": node_slots, "node_prefix": node_prefix}
        return await self._call("GET", "/api/cluster/demand", params=params)

    async def leader(self) -> types.LeaderView:
        """Return the current leader and term: ``{"leader": name or None, "term": ...}``."""
        return await self._call("GET", "/api/cluster/leader")

    async def transfer_leadership(self, node: str | None = None) -> types.LeaderView:
        """Transfer leadership to ``node``, or by default to any other voter, and return the new leader.

        Raises:
            NotFound: there is no such node.
            Conflict: the node is not a voter, or did not take over in time.
        """
        body = msgspec.json.encode({"node": node})
        return await self._call("POST", "/api/cluster/leader", body=body)

    async def drain(
        self, node: str, *, undo: bool = False, deadline_s: float | None = None
    ) -> types.NodeList:
        """Move the ranks of ``node`` elsewhere at a step boundary, and return the list of nodes.

        Args:
            undo: schedule workers on the node again instead.
            deadline_s: seconds after which the node must have no ranks. They may use this time to save.

        Raises:
            NotFound: there is no such node.
        """
        body = msgspec.json.encode(
            {"drain": not undo} | ({} if deadline_s is None else {"deadline_s": deadline_s})
        )
        path = f"/api/cluster/nodes/{quote(node, safe='')}/drain"
        return await self._call("POST", path, body=body)

    async def gpus(self) -> types.GpuList:
        """List all GPUs with their state, utilization and jobs, and the drivers of their nodes."""
        return await self._call("GET", "/api/cluster/gpus")

    async def drain_gpu(
        self, node: str, gpu: int | str, *, undo: bool = False, reason: str = ""
    ) -> types.GpuList:
        """Take a GPU out of service, and return the list of GPUs. Its rank moves at a step boundary.

        Args:
            gpu: the GPU's index, its UUID, or a unique prefix of the UUID.
            undo: return the GPU to service instead, even if it is quarantined.

        Raises:
            NotFound: there is no such node or GPU.
            Conflict: ``gpu`` matches several GPUs.
        """
        body = msgspec.json.encode({"drain": not undo, "reason": reason})
        path = f"/api/cluster/nodes/{quote(node, safe='')}/gpus/{quote(str(gpu), safe='')}/drain"
        return await self._call("POST", path, body=body)

    async def cluster(self) -> types.ClusterView:
        """Return the cluster's feature level, each node's version, and whether an upgrade can be finished."""
        return await self._call("GET", "/api/cluster")

    async def finish_upgrade(self) -> types.ClusterView:
        """Finish a rolling upgrade by enabling the new version's features. Returns the same as ``cluster``.

        Raises:
            Conflict: some node is not upgraded or not reachable; the message names each, and what
                to do.
        """
        return await self._call("POST", "/api/cluster/upgrade")

    async def health(self) -> types.HealthView:
        """Return the health of the responding node."""
        return await self._call("GET", "/health")

    async def ready(self) -> types.ReadyView:
        """Return the readiness of the first ready node. Raises ``Unavailable`` if no node is ready."""
        return await self._call("GET", "/ready")


class BlockingClusterCalls:
    """Synchronous versions of the ``ClusterCalls`` methods, for ``Client``."""

    nodes = blocking(ClusterCalls.nodes)
    node = blocking(ClusterCalls.node)
    node_history = blocking(ClusterCalls.node_history)
    remove_node = blocking(ClusterCalls.remove_node)
    attention = blocking(ClusterCalls.attention)
    workers = blocking(ClusterCalls.workers)
    resources = blocking(ClusterCalls.resources)
    demand = blocking(ClusterCalls.demand)
    leader = blocking(ClusterCalls.leader)
    transfer_leadership = blocking(ClusterCalls.transfer_leadership)
    drain = blocking(ClusterCalls.drain)
    gpus = blocking(ClusterCalls.gpus)
    drain_gpu = blocking(ClusterCalls.drain_gpu)
    cluster = blocking(ClusterCalls.cluster)
    finish_upgrade = blocking(ClusterCalls.finish_upgrade)
    health = blocking(ClusterCalls.health)
    ready = blocking(ClusterCalls.ready)
