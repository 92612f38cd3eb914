"""Routes that show a node's details and load history, and remove a node that is gone."""

from __future__ import annotations

import asyncio
from typing import Annotated, Literal

from aiohttp import web
from msgspec import Meta

from distroml.common.text.quantities import first_of
from distroml.consensus.state import ClusterState
from distroml.errors import Conflict, NotBuilt, NotFound
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import propose_or_raise
from distroml.http.routes.attention import diagnosis_for
from distroml.http.routes.cluster import get_nodes
from distroml.http.server import limits
from distroml.http.server.limits import BriefRead, Query, Read
from distroml.http.views import nodes as views
from distroml.http.views.cluster import NodeList
from distroml.model import GONE, levels
from distroml.model.commands.cluster import RemoveNode
from distroml.runtime.coordinator.monitoring.load_history import MEAN_S, SAMPLE_S

MAX_NAMED = 20


def _name_of(call: Call, state: ClusterState) -> str:
    name = call.request.match_info["name"]
    if name not in state.nodes:
        known = first_of(sorted(state.nodes), MAX_NAMED) or "none"
        raise NotFound(f"There is no node '{name[:100]}'; there are: {known}.")
    return name


async def get_node(call: Call, query: Read) -> web.StreamResponse:
    """Return a node with its disks, GPUs, certificates, workers and incidents."""
    services = call.services
    state = services.state()
    facts = (_name_of(call, state), state, dict(services.observed()), services.raft())
    # Finding the node's incidents examines every job, so it runs in a thread.
    detail = await asyncio.to_thread(
        views.node_detail,
        *facts,
        self_name=services.name,
        caller=call.caller,
        now=call.now,
        found=await diagnosis_for(call),
    )
    return json_response(detail)


class HistoryQuery(Read, frozen=True, kw_only=True):
    """Query parameters of a node's load history."""

    span: Annotated[
        Literal["hour", "day"],
        Meta(description="hour: a sample every 10 seconds; day: 5-minute averages"),
    ] = "hour"


async def get_node_history(call: Call, query: HistoryQuery) -> web.StreamResponse:
    """Return a node's resource usage over the last hour or day.

    The responding node records this history itself, so it reaches back only to that node's last start.
    """
    services, means = call.services, query.span == "day"
    name, loads = _name_of(call, services.state()), services.loads
    history = views.node_history(
        name,
        loads.of(name, means=means),
        gpus=services.state().nodes[name].gpus or (),
        interval_s=MEAN_S if means else SAMPLE_S,
        recorded_by=services.name,
        began_s=loads.began_s,
        zero=call.now - loads.monotonic(),
    )
    return json_response(history)


async def delete_node(call: Call, query: Query) -> web.StreamResponse:
    """Remove a learner (a non-voting node) that has left or is lost. If restarted, it joins as a new node."""
    await limits.require_empty_body(call.request, call.settings)
    services = call.services
    await services.read_barrier(call.settings.write_timeout_s)
    state = services.state()
    name = _name_of(call, state)
    if name in services.raft().voters:
        stop = "" if state.nodes[name].status in GONE else " Drain and stop it first."
        raise Conflict(
            f"Node '{name}' is a voter, and removing it changes the majority: use 'distroml voter remove {name}'.{stop}"
        )
    if not levels.knows(state.level, RemoveNode):
        raise NotBuilt(
            "Nodes cannot be removed this way while the cluster is being upgraded. End that with "
            f"'distroml upgrade finish', or use 'distroml voter remove {name}'."
        )
    await propose_or_raise(call, RemoveNode(name=name))
    return await get_nodes(call, BriefRead())


ROUTES = (
    Route(
        method="GET",
        path="/api/cluster/nodes/{name}",
        name="getNode",
        summary="Get a node with its disks, GPUs, certificates, workers and incidents",
        tag="cluster",
        access=Access.READ,
        handler=get_node,
        query=Read,
        responses=(ResponseSpec(200, "The node", views.NodeDetail),),
        errors=(NotFound,),
    ),
    Route(
        method="GET",
        path="/api/cluster/nodes/{name}/history",
        name="getNodeHistory",
        summary="Get a node's CPU, memory, disk and slot usage over the last hour or day",
        tag="cluster",
        access=Access.READ,
        handler=get_node_history,
        query=HistoryQuery,
        responses=(ResponseSpec(200, "The node's usage history", views.NodeHistory),),
        errors=(NotFound,),
        stale_ok=True,
    ),
    Route(
        method="DELETE",
        path="/api/cluster/nodes/{name}",
        name="removeNode",
        summary="Remove a learner that has left or is lost",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=delete_node,
        responses=(ResponseSpec(200, "The remaining nodes", NodeList),),
        errors=(NotFound, Conflict, NotBuilt),
        proposes=True,
    ),
)
