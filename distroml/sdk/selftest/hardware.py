"""Selection of the nodes and GPUs on which a self-test runs its jobs."""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Final

from msgspec import Struct

from distroml.sdk.selftest.records import Probe

if TYPE_CHECKING:
    from distroml.client import types

MAX_POOL_NODES: Final = 32
"""The maximum number of nodes in a pool, so that their names fit into a node selector."""


class NodeCapacity(Struct, frozen=True, kw_only=True):
    """The free capacity of one node for one GPU model, or for CPU workers."""

    name: str
    alias: str
    room: int
    """The number of workers that can start on the node now, each with its own GPU if the node has GPUs."""
    model: str = ""
    """The GPU model, or empty for a node without GPUs. A node with several models has one record per model."""
    is_mig: bool = False
    """Whether the GPUs are MIG instances. NCCL cannot connect them, so a job gets only one."""

    @property
    def device(self) -> str:
        return "gpu" if self.model else "cpu"


class Pool(Struct, frozen=True):
    """A set of nodes with the same device model and torch version, sorted by descending free capacity."""

    places: tuple[NodeCapacity, ...] = ()

    @property
    def room(self) -> int:
        return sum(place.room for place in self.places)

    def fewest_for(self, ranks: int) -> tuple[NodeCapacity, ...]:
        """Return the fewest nodes that can hold ``ranks`` ranks, so that a job needs every one of them."""
        rooms = itertools.accumulate(place.room for place in self.places)
        return self.places[: 1 + sum(room < ranks for room in rooms)]

    @property
    def model(self) -> str:
        return self.places[0].model if self.places else ""

    @property
    def device(self) -> str:
        return "gpu" if self.model else "cpu"


def aliases(nodes: Sequence[types.NodeView]) -> dict[str, str]:
    """Return the anonymous alias of each node for the report, by node name."""
    names = sorted(node["name"] for node in nodes)
    return {name: f"node-{number}" for number, name in enumerate(names, 1)}


def places(nodes: Sequence[types.NodeView], gpus: Sequence[types.GpuView]) -> list[NodeCapacity]:
    """Return the free capacity of each live node with slots, per GPU model. Full nodes are included."""
    capacities, alias = [], aliases(nodes)
    for node in sorted(nodes, key=lambda node: node["name"]):
        name = node["name"]
        if not node["slots"] or node["status"] != "ALIVE":
            continue
        free = max(0, node["slots"] - node["slots_used"])
        own = [gpu for gpu in gpus if gpu["node"] == name]
        for model in sorted({gpu["model"] for gpu in own}) or [""]:
            idle = sum(gpu["model"] == model and is_free(gpu) for gpu in own)
            is_mig = any(gpu["model"] == model and gpu["mig"] for gpu in own)
            room = min(free, idle if model else free, 1 if is_mig else free)
            capacities.append(
                NodeCapacity(name=name, alias=alias[name], room=room, model=model, is_mig=is_mig)
            )
    return capacities


def is_free(gpu: types.GpuView) -> bool:
    return gpu["usable"] and not gpu["in_use"]


def device_kind(place: NodeCapacity, probe: Probe) -> str:
    """Return a device's model and torch version as a string. Devices with equal strings must compute identical results."""
    return f"{place.model or probe.processor} with torch {probe.torch}"


def largest_pool(now: Sequence[NodeCapacity], probes: Mapping[NodeCapacity, Probe]) -> Pool:
    """Return the pool of probed nodes with the most free capacity.

    ``now`` is the current capacity of each node. If any node has GPUs, only GPU nodes count. MIG instances never do.
    """
    kinds = {
        (place.name, place.model): device_kind(place, probe) for place, probe in probes.items()
    }
    has_gpus = any(place.model for place in now)
    by_kind = defaultdict(list)
    for place in sorted(now, key=lambda place: -place.room):
        kind = kinds.get((place.name, place.model))
        if kind and place.room and not place.is_mig and bool(place.model) == has_gpus:
            by_kind[kind].append(place)
    pools = (Pool(tuple(members[:MAX_POOL_NODES])) for members in by_kind.values())
    return max(pools, key=lambda pool: pool.room, default=Pool())
