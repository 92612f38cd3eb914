"""Routes for the cluster's workers, resources, nodes and leader, as the responding node sees them."""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Annotated, TypeVar

from aiohttp import web
from msgspec import Meta, Struct

from distroml.common.decoders import decode_json
from distroml.errors import (
    UNDECODABLE,
    Conflict,
    DistroMLError,
    InvalidRequest,
    NotFound,
)
from distroml.http.deadlines import MAX_DEADLINE_S, deadline_of
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.server import limits
from distroml.http.server.limits import BriefRead, Query, Read
from distroml.http.views import cluster as views
from distroml.model import GONE, NodeStatus, levels
from distroml.model.commands.cluster import SetNodeStatus, TransferLeadership
from distroml.model.nodes.inventory import Inventory
from distroml.runtime.coordinator.scheduling.demand import demand_of, pool_demand_of

TRANSFER_TIMEOUT_S = 5.0
"""How long to wait for a new leader. This is shorter than the clients' request timeout."""
RECORD_GRACE_S = 0.5
"""The extra time allowed for recording a leadership transfer in the audit trail."""
_log = logging.getLogger(__name__)
_Body = TypeVar("_Body", bound=Struct)


async def get_workers(call: Call, query: Read) -> web.StreamResponse:
    """List the worker processes that the nodes report, in the caller's projects."""
    return json_response(views.worker_list(call.services.state(), call.services.observed()))


async def get_resources(call: Call, query: Read) -> web.StreamResponse:
    """Return the cluster's worker slots and their usage, in total and per node."""
    return json_response(views.resources_view(call.services.state(), call.services.observed()))


class DemandQuery(Read, frozen=True, kw_only=True):
    """Query parameters that describe an autoscaler's limits. Jobs beyond them do not count as demand."""

    max_slots: Annotated[
        int,
        Meta(
            ge=0,
            le=2**31,
            description="maximum size of the cluster in slots; larger jobs are ignored",
        ),
    ] = 2**31
    node_slots: Annotated[
        Annotated[int, Meta(ge=1, le=2**31)] | None,
        Meta(description="slots of each new node; jobs that need more on one node are ignored"),
    ] = None
    node_prefix: Annotated[
        Annotated[str, Meta(min_length=1, max_length=63)] | None,
        Meta(
            description="name prefix of the autoscaler's nodes; jobs that cannot run on them are ignored"
        ),
    ] = None


class DemandView(Struct, frozen=True, omit_defaults=True):
    """The slots that jobs would use, within their quotas, if there were enough nodes."""

    slots: Annotated[int, Meta(description="slots needed, including those in use")]
    one_node: Annotated[
        list[int],
        Meta(description="minimum slots needed by each job that waits for slots on a single node"),
    ] = []
    pool_slots: Annotated[
        int, Meta(description="with node_prefix: slots of jobs that cannot run on any other node")
    ] = 0
    unsuited: Annotated[
        int,
        Meta(description="with node_prefix: queued jobs that cannot run on the autoscaler's nodes"),
    ] = 0


async def get_demand(call: Call, query: DemandQuery) -> web.StreamResponse:
    """Return the number of slots that jobs would use, within their quotas, if there were enough nodes.

    An external autoscaler can use this as its target. The parameters exclude jobs that its nodes could not run.
    """
    state = call.services.state()
    bounds = (state, query.max_slots, query.node_slots)
    # Computing the demand examines every job, so it runs in a thread.
    if query.node_prefix is None:
        return json_response(DemandView(*await asyncio.to_thread(demand_of, *bounds)))
    observed = call.services.observed()
    up = {
        name: observed[name].report.inventory if name in observed else Inventory()
        for name, node in state.nodes.items()
        if node.slots
        and node.status not in GONE
        and (not node.drained or name.startswith(query.node_prefix))
    }
    result = await asyncio.to_thread(pool_demand_of, *bounds, query.node_prefix, up)
    return json_response(DemandView(*result.demand, result.pool_slots, result.unsuited))


async def get_nodes(call: Call, query: BriefRead) -> web.StreamResponse:
    """List all nodes with their status and last heartbeat."""
    services = call.services
    raft = services.raft()
    nodes = views.node_views(
        services.state(), services.observed(), raft, services.name, call.caller, call.now
    )
    return json_response(nodes)


async def get_leader(call: Call, query: Read) -> web.StreamResponse:
    """Return the Raft leader, its term and its address, as the responding node knows them."""
    services = call.services
    return json_response(views.leader_view(services.state(), services.raft(), services.name))


async def get_digest(call: Call, query: Read) -> web.StreamResponse:
    """Return a SHA-256 digest of the responding node's replicated state.

    Use it to compare nodes: all nodes have the same digest at the same log index.
    """
    index, sha256 = await call.services.state_digest()
    return json_response(views.DigestView(self=call.services.name, index=index, sha256=sha256))


async def _parse_body(call: Call, kind: type[_Body], *, shape: str, field: str) -> _Body:
    """Decode the JSON request body as ``kind``. An empty body means all defaults.

    ``shape`` is an example of a valid body. It and ``field`` are used only in the error.
    """
    body = await limits.read_body(call.request, call.settings)
    try:
        return decode_json(body or b"{}", type=kind)
    except UNDECODABLE as error:
        raise InvalidRequest(f"The body is not {shape}: {error}.", field=field) from None


class LeaderRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """A request to transfer leadership to ``node``, or to the most up-to-date other voter if that is null."""

    node: str | None = None


async def post_leader(call: Call, query: Query) -> web.StreamResponse:
    """Transfer Raft leadership to another voter, and return the new leader.

    Any node accepts this request. Naming the current leader has no effect.
    """
    body = await _parse_body(call, LeaderRequest, shape='{"node": "name"}', field="node")
    deadline_s = time.monotonic() + TRANSFER_TIMEOUT_S
    leader = await call.services.transfer_leadership(body.node, TRANSFER_TIMEOUT_S)
    await _record_transfer(call, leader, max(0, deadline_s - time.monotonic()) + RECORD_GRACE_S)
    return await get_leader(call, Read())


async def _record_transfer(call: Call, leader: str, timeout_s: float) -> None:
    """Record a completed leadership transfer in the audit trail, logging a warning on failure.

    The record is written after the transfer, because the old leader may have been unable to write.
    """
    if not levels.knows(call.services.state().level, TransferLeadership):
        return
    try:
        await call.services.propose(TransferLeadership(name=leader), timeout_s)
    except DistroMLError as error:
        _log.warning(
            "the audit trail may not record that %s handed leadership to %s: %s",
            call.caller.name,
            leader,
            error.detail,
        )


class DrainRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """A request to drain a node or, with ``drain`` set to false, to return it to service."""

    drain: bool = True
    """True to drain the node, False to return it to service."""
    deadline_s: Annotated[float, Meta(ge=0, le=MAX_DEADLINE_S)] | None = None
    """Seconds until the ranks are stopped even if they cannot be moved. They may use this time to save."""


async def post_drain(call: Call, query: Query) -> web.StreamResponse:
    """Drain a node, or return it to service.

    Draining moves the node's ranks to other nodes at a step boundary. With ``deadline_s``, the ranks leave within that
    time even if they have nowhere to go. ``{"drain": false}`` lets a node that was drained or excluded run ranks
    again. For a node that is down, the change applies when it returns.
    """
    shape = '{"drain": true} or {"drain": false}'
    body = await _parse_body(call, DrainRequest, shape=shape, field="drain")
    services, name = call.services, call.request.match_info["name"]
    # This node may not know yet that the target has restarted. After a rejected command it does, so retry once.
    for _ in range(2):
        node = services.state().nodes.get(name)
        if node is None:
            known = ", ".join(sorted(services.state().nodes)) or "none"
            raise NotFound(f"There is no node '{name[:100]}'; there are: {known}.")
        command = SetNodeStatus(
            name=name,
            incarnation=node.incarnation,
            status=NodeStatus.DRAINING if body.drain else NodeStatus.ALIVE,
            reason="drained by request" if body.drain else "drained no longer, by request",
            drained=body.drain,
            deadline=deadline_of(services, name, body.deadline_s, drain=body.drain),
        )
        outcome = await services.propose(command, call.settings.write_timeout_s)
        if not outcome.error:
            return await get_nodes(call, BriefRead())
    raise Conflict(f"Node '{name}' changed meanwhile: {outcome.detail}")


_READS = tuple(
    Route(
        method="GET",
        path=f"/api/cluster/{noun}",
        name=f"getCluster{noun.capitalize()}",
        summary=summary,
        tag="cluster",
        access=Access.READ,
        handler=handler,
        query=BriefRead if handler is get_nodes else Read,
        responses=(ResponseSpec(200, summary, body),),
        stale_ok=handler is not get_workers,  # the list of workers reveals jobs
    )
    for noun, summary, handler, body in (
        ("workers", "All worker processes that agents report", get_workers, views.WorkerList),
        ("resources", "Slots in total and by node", get_resources, views.ResourcesView),
        ("nodes", "All nodes, their status and last heartbeat", get_nodes, views.NodeList),
        ("leader", "The leader, its term and address", get_leader, views.LeaderView),
        (
            "digest",
            "Digest of the responding node's replicated state",
            get_digest,
            views.DigestView,
        ),
    )
)

ROUTES = (
    *_READS,
    Route(
        method="GET",
        path="/api/cluster/demand",
        name="getClusterDemand",
        summary="Get the number of slots that jobs would use given enough nodes",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=get_demand,
        query=DemandQuery,
        responses=(ResponseSpec(200, "The demand for slots", DemandView),),
    ),
    Route(
        method="POST",
        path="/api/cluster/leader",
        name="transferLeadership",
        summary="Transfer leadership to another voter; any node accepts the request",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=post_leader,
        body=LeaderRequest,
        responses=(ResponseSpec(200, "The leader, its term and address", views.LeaderView),),
        body_required=False,
        errors=(NotFound, Conflict),
    ),
    Route(
        method="POST",
        path="/api/cluster/nodes/{name}/drain",
        name="drainNode",
        summary="Drain a node at a step boundary, or undrain it",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=post_drain,
        body=DrainRequest,
        responses=(
            ResponseSpec(200, "All nodes, their status and last heartbeat", views.NodeList),
        ),
        body_required=False,
        proposes=True,
    ),
)
