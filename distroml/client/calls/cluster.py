"""The clients' methods for the cluster and its nodes."""

from __future__ import annotations

from urllib.parse import quote

import msgspec

from distroml.client.calls.base import Calls, blocking
from distroml.client.transport.session import Json


class ClusterCalls(Calls):
    """A part of ``AsyncClient``."""

    async def nodes(self) -> Json:
        """All nodes that the cluster knows."""
        return await self._transport.call("GET", "/api/cluster/nodes")

    async def workers(self) -> Json:
        """All worker processes."""
        return await self._transport.call("GET", "/api/cluster/workers")

    async def resources(self) -> Json:
        """Slots, memory and processor use of each node."""
        return await self._transport.call("GET", "/api/cluster/resources")

    async def demand(
        self,
        max_slots: int | None = None,
        node_slots: int | None = None,
        node_prefix: str | None = None,
    ) -> Json:
        """The slots that jobs would use if the cluster could grow to ``max_slots``, by nodes of ``node_slots``.

        Args:
            node_prefix: new nodes have the labels, secrets and packages of those whose names begin so.
        """
        params = {"max_slots": max_slots, "node_slots": node_slots, "node_prefix": node_prefix}
        return await self._transport.call("GET", "/api/cluster/demand", params=params)

    async def leader(self) -> Json:
        """Who leads: ``{"leader": name or None, "term": ...}``."""
        return await self._transport.call("GET", "/api/cluster/leader")

    async def transfer_leadership(self, node: str | None = None) -> Json:
        """Hand leadership to ``node``, by default to any other voter; answers like ``leader``.

        Raises:
            NotFound: there is no such node.
            Conflict: it does not vote, or did not take over in time.
        """
        body = msgspec.json.encode({"node": node})
        return await self._transport.call("POST", "/api/cluster/leader", body=body)

    async def drain(
        self, node: str, *, undo: bool = False, deadline_s: float | None = None
    ) -> Json:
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
        return await self._transport.call("POST", path, body=body)

    async def cluster(self) -> Json:
        """The level that the cluster works at, what each node knows, and whether an upgrade can be finished."""
        return await self._transport.call("GET", "/api/cluster")

    async def finish_upgrade(self) -> Json:
        """Begin to use what is new in the version that all nodes run by now; answers like ``cluster``.

        Raises:
            Conflict: some node is not upgraded or not reachable; the message names each, and what
                to do.
        """
        return await self._transport.call("POST", "/api/cluster/upgrade")

    async def health(self) -> Json:
        """Health of the node that answers."""
        return await self._transport.call("GET", "/health")

    async def ready(self) -> Json:
        """Readiness of the first node that is ready; Unavailable while none is."""
        return await self._transport.call("GET", "/ready")


class BlockingClusterCalls:
    """The same for ``Client``."""

    nodes = blocking(ClusterCalls.nodes)
    workers = blocking(ClusterCalls.workers)
    resources = blocking(ClusterCalls.resources)
    demand = blocking(ClusterCalls.demand)
    leader = blocking(ClusterCalls.leader)
    transfer_leadership = blocking(ClusterCalls.transfer_leadership)
    drain = blocking(ClusterCalls.drain)
    cluster = blocking(ClusterCalls.cluster)
    finish_upgrade = blocking(ClusterCalls.finish_upgrade)
    health = blocking(ClusterCalls.health)
    ready = blocking(ClusterCalls.ready)
