"""Routes that list the cluster's GPUs and drain individual GPUs."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Annotated, Final

from aiohttp import web
from msgspec import Meta, Struct

from distroml.consensus.state import ClusterState
from distroml.errors import Conflict, InvalidRequest, NotBuilt, NotFound
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import body_as, propose_or_raise
from distroml.http.server.limits import Query, Read
from distroml.http.views.gpus import GpuList, gpu_list
from distroml.model.commands.gpus import SetGpuState
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import Gpu, GpuState

MAX_REASON_CHARACTERS: Final = 200
_ALL_GPUS: Final = ResponseSpec(200, "All GPUs, and the drivers of their nodes", GpuList)


async def get_gpus(call: Call, query: Read) -> web.StreamResponse:
    """List all GPUs with their state, utilization and jobs, and the GPU driver of each node."""
    facts = call.services.state(), dict(call.services.observed())
    # There may be thousands of GPUs, so they are listed in a thread.
    return json_response(await asyncio.to_thread(gpu_list, *facts))


class GpuDrainRequest(Struct, frozen=True, forbid_unknown_fields=True):
    """A request to drain a GPU or, with ``drain`` set to false, to return it to service."""

    drain: bool = True
    """True to drain the GPU, False to return it to service and lift any quarantine."""
    reason: Annotated[str, Meta(max_length=MAX_REASON_CHARACTERS)] = ""
    """The reason that is shown with the GPU, to members of all projects."""


async def post_gpu_drain(call: Call, query: Query) -> web.StreamResponse:
    """Drain a GPU, or return it to service.

    Draining moves the GPU's rank elsewhere at a step boundary. ``{"drain": false}`` also lifts a quarantine. The GPU's
    node may be down. The ``reason`` is visible to members of all projects.
    """
    body = await body_as(call, GpuDrainRequest)
    if body.reason and not body.reason.isprintable():
        raise InvalidRequest("reason: give one line of text.", field="reason")
    node, reference = call.request.match_info["name"], call.request.match_info["gpu"]
    gpu = _find(call.services.state(), node, reference)
    action = "drained by request" if body.drain else "undrained by request"
    command = SetGpuState(
        node=node,
        uuid=gpu.uuid,
        reason=f"{action}: {body.reason}" if body.reason else action,
        state=None if body.drain else GpuState.HEALTHY,
        drained=body.drain,
    )
    await propose_or_raise(call, command)
    return await get_gpus(call, Read())


def _find(state: ClusterState, name: str, reference: str) -> Gpu:
    """Find a node's GPU by its index or by a prefix of its UUID."""
    if state.level < Feature.GPU_ASSIGNMENT:
        raise NotBuilt(
            f"Single GPUs can be drained from level {Feature.GPU_ASSIGNMENT} on, and the cluster is at {state.level}: "
            "run 'distroml upgrade finish', or drain the whole node."
        )
    if (node := state.nodes.get(name)) is None:
        known = ", ".join(sorted(state.nodes)) or "none"
        raise NotFound(f"There is no node '{name[:100]}'; there are: {known}.")
    if not node.gpus:
        raise NotFound(f"Node '{name}' has registered no GPUs; 'distroml gpus' may tell why.")
    matches = [
        gpu
        for gpu in node.gpus
        if reference == str(gpu.device.index)
        or (reference[3:4] == "-" and gpu.uuid.startswith(reference))
    ]
    if not matches:
        raise NotFound(
            f"Node '{name}' has no GPU '{reference[:100]}'; it has: {_listed(node.gpus)}."
        )
    if len(matches) > 1:
        raise Conflict(
            f"'{reference}' names several GPUs of '{name}'; give a UUID: {_listed(matches)}."
        )
    return matches[0]


def _listed(gpus: Iterable[Gpu]) -> str:
    return ", ".join(f"{gpu.device.index} ({gpu.uuid})" for gpu in gpus)


ROUTES = (
    Route(
        method="GET",
        path="/api/cluster/gpus",
        name="getClusterGpus",
        summary="List all GPUs with their state, usage and jobs",
        tag="cluster",
        access=Access.READ,
        handler=get_gpus,
        query=Read,
        responses=(_ALL_GPUS,),
    ),
    Route(
        method="POST",
        path="/api/cluster/nodes/{name}/gpus/{gpu}/drain",
        name="drainGpu",
        summary="Drain a GPU, or undrain it and lift its quarantine",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=post_gpu_drain,
        parameters={
            "gpu": Annotated[str, Meta(description="the GPU's index, UUID or unique UUID prefix")]
        },
        body=GpuDrainRequest,
        responses=(_ALL_GPUS,),
        body_required=False,
        errors=(NotFound, Conflict, NotBuilt),
        proposes=True,
    ),
)
