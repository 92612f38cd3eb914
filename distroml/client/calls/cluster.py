"""The clients' methods for the cluster and its nodes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Literal
from urllib.parse import quote

import msgspec

from distroml.client.calls.base import Calls, blocking

if TYPE_CHECKING:
    from distroml.client import types


class ClusterCalls(Calls):
    """A part of ``AsyncClient``."""

    async def nodes(self) -> types.NodeList:
        """All nodes that the cluster knows."""
        return await self._call("GET", "/api/cluster/nodes")

    async def node(self, name: str) -> types.NodeDetail:
        """One node with its disks, GPUs, certificates, workers, and the incidents that began there.

        Raises:
            NotFound: there is no such node.
        """
        return await self._call("GET", f"/api/cluster/nodes/{quote(name, safe='')}")

    async def node_history(
        self, name: str, span: Literal["hour", "day"] = "hour"
    ) -> types.NodeHistory:
        """A node's use of CPU, memory, disk and slots, since the responding node was started.

        Raises:
            NotFound: there is no such node.
        """
        path = f"/api/cluster/nodes/{quote(name, safe='')}/history"
        return await self._call("GET", path, params={"span": span})

    async def remove_node(self, name: str) -> types.NodeList:
        """Remove a learner that has left or is lost. Returns the remaining nodes.

        Raises:
            NotFound: there is no such node.
            Conflict: it runs or votes, or an active job last ran there.
        """
        return await self._call("DELETE", f"/api/cluster/nodes/{quote(name, safe='')}")

    async def attention(self, failed_within_s: int | None = None) -> types.AttentionList:
        """What needs attention: failed and stalled jobs, and for admins of the cluster what ``doctor`` finds.

        Args:
            failed_within_s: jobs that failed earlier are left out; by default a day.
        """
        params = {"failed_within_s": failed_within_s}
        return await self._call("GET", "/api/attention", params=params)

    async def workers(self) -> types.WorkerList:
        """All worker processes."""
        return await self._call("GET", "/api/cluster/workers")

    async def resources(self) -> types.ResourcesView:
        """Slots, memory and CPU use of each node."""
        return await self._call("GET", "/api/cluster/resources")

    async def demand(
        self,
        max_slots: int | None = None,
        node_slots: int | None = None,
        node_prefix: str | None = None,
    ) -> types.DemandView:
        """The slots that jobs would use if the cluster could grow to ``max_slots``, by nodes of ``node_slots``.

        Args:
            node_prefix: new nodes have the labels, secrets and packages of those whose names begin so.
        """
        params = {"max_slots": max_slots, "node_slots": node_slots, "node_prefix": node_prefix}
        return await self._call("GET", "/api/cluster/demand", params=params)

    async def leader(self) -> types.LeaderView:
        """Who leads: ``{"leader": name or None, "term": ...}``."""
        return await self._call("GET", "/api/cluster/leader")

    async def transfer_leadership(self, node: str | None = None) -> types.LeaderView:
        """Hand leadership to ``node``, by default to any other voter; responds like ``leader``.

        Raises:
            NotFound: there is no such node.
            Conflict: it does not vote, or did not take over in time.
        """
        body = msgspec.json.encode({"node": node})
        return await self._call("POST", "/api/cluster/leader", body=body)

    async def drain(
        self, node: str, *, undo: bool = False, deadline_s: float | None = None
    ) -> types.NodeList:
        """Move the ranks of ``node`` elsewhere at a step boundary, or undo the drain. Returns all
        nodes.

        Args:
            deadline_s: seconds after which it has no ranks; they may use them to save.

        Raises:
            NotFound: there is no such node.
        """
        body = msgspec.json.encode(
            {"drain": not undo} | ({} if deadline_s is None else {"deadline_s": deadline_s})
        )
        path = f"/api/cluster/nodes/{quote(node, safe='')}/drain"
        return await self._call("POST", path, body=body)

    async def gpus(self) -> types.GpuList:
        """All GPUs with their state, use and jobs, and the drivers of their nodes."""
        return await self._call("GET", "/api/cluster/gpus")

    async def drain_gpu(
        self, node: str, gpu: int | str, *, undo: bool = False, reason: str = ""
    ) -> types.GpuList:
        """Take one GPU out of use; its rank moves at a step boundary. Responds like ``gpus``.

        Args:
            gpu: its index, its UUID, or a unique start of that.
            undo: put it back into use, also if it is quarantined.

        Raises:
            NotFound: there is no such node or GPU.
            Conflict: ``gpu`` names several.
        """
        body = msgspec.json.encode({"drain": not undo, "reason": reason})
        path = f"/api/cluster/nodes/{quote(node, safe='')}/gpus/{quote(str(gpu), safe='')}/drain"
        return await self._call("POST", path, body=body)

    async def cluster(self) -> types.ClusterView:
        """The level that the cluster works at, what each node knows, and whether an upgrade can be finished."""
        return await self._call("GET", "/api/cluster")

    async def finish_upgrade(self) -> types.ClusterView:
        """Begin to use what is new in the version that all nodes run by now; responds like ``cluster``.

        Raises:
            Conflict: some node is not upgraded or not reachable; the message names each, and what
                to do.
        """
        return await self._call("POST", "/api/cluster/upgrade")

    async def health(self) -> types.HealthView:
        """Health of the node that responds."""
        return await self._call("GET", "/health")

    async def ready(self) -> types.ReadyView:
        """Readiness of the first node that is ready; Unavailable while none is."""
        return await self._call("GET", "/ready")


class BlockingClusterCalls:
    """The same for ``Client``."""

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
