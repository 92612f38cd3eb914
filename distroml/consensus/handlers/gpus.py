"""Handlers that register a node's GPUs and change their state."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused, new_event
from distroml.consensus.state import ClusterState
from distroml.model import Node
from distroml.model.commands.gpus import RegisterGpus, SetGpuState
from distroml.model.nodes.gpus import MAX_GPUS, Gpu, GpuState


def _register(state: ClusterState, context: Context, command: RegisterGpus) -> Change:
    node = _node(state, command.node)
    if node.incarnation != command.incarnation:
        raise Refused("stale-proposer", f"{node.name} is at incarnation {node.incarnation}")
    known = {gpu.uuid: gpu for gpu in node.gpus or ()}
    detected = {device.uuid: device for device in command.devices[:MAX_GPUS]}
    gpus = tuple(
        replace(known[uuid], device=device, missing=False)
        if uuid in known
        else Gpu(device=device, changed_at=context.at)
        for uuid, device in detected.items()
    )
    absent = (replace(gpu, missing=True) for uuid, gpu in known.items() if uuid not in detected)
    missing = tuple(filter(_is_kept, absent))[:MAX_GPUS]
    return _with_gpus(state, context, node, gpus + missing, f"has {len(gpus)} GPUs")


def _is_kept(gpu: Gpu) -> bool:
    """Return whether a GPU's record must be retained: the GPU is present, drained or unhealthy.

    Broken GPUs often disappear and return after a reboot, which must not put them back into use.
    """
    return not gpu.missing or gpu.drained or gpu.state is not GpuState.HEALTHY


def _set_state(state: ClusterState, context: Context, command: SetGpuState) -> Change:
    node = _node(state, command.node)
    if (gpu := node.gpu(command.uuid)) is None:
        raise Refused("not-found", f"Node '{node.name}' has no GPU '{command.uuid}'.")
    changed = replace(
        gpu,
        state=command.state or gpu.state,
        drained=gpu.drained if command.drained is None else command.drained,
    )
    if changed.state is GpuState.HEALTHY:
        changed = replace(changed, job_id="")
    # A drain must not hide why a GPU is suspect or quarantined.
    keeps_reason = changed.state is gpu.state is not GpuState.HEALTHY
    is_new_reason = changed.drained and command.reason != gpu.reason
    if not keeps_reason and (changed != gpu or is_new_reason):
        changed = replace(changed, reason=command.reason, changed_at=context.at)
    gpus = tuple(
        filter(_is_kept, (changed if other is gpu else other for other in node.gpus or ()))
    )
    return _with_gpus(state, context, node, gpus, f"GPU {gpu.device.index}: {command.reason}")


def _node(state: ClusterState, name: str) -> Node:
    if (node := state.nodes.get(name)) is None:
        raise Refused("not-found", f"There is no node '{name}'.")
    return node


def _with_gpus(
    state: ClusterState, context: Context, node: Node, gpus: tuple[Gpu, ...], reason: str
) -> Change:
    if gpus == node.gpus:
        return Change(state)
    event = new_event(context, "node", node=node.name, status=node.status.value, reason=reason)
    nodes = {**state.nodes, node.name: replace(node, gpus=gpus)}
    return Change(replace(state, nodes=nodes), (event,))


HANDLERS: Final[Handlers] = {RegisterGpus: _register, SetGpuState: _set_state}
