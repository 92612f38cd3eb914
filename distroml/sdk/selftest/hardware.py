"""Which nodes and GPUs a self-test can use, and where its jobs go. Pure."""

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
"""Their names must fit into a selector."""


class Place(Struct, frozen=True, kw_only=True):
    """A node that takes workers."""

    name: str
    alias: str
    room: int
    """How many workers can start now; with a GPU each, if it has GPUs."""
    model: str = ""
    """Of these GPUs; empty for a node without any. A node with several models is several places."""
    is_mig: bool = False
    """NCCL cannot connect these, so a job gets only one."""

    @property
    def device(self) -> str:
        return "gpu" if self.model else "cpu"


class Pool(Struct, frozen=True):
    """Places that compute alike, so that a job's bits do not depend on where it runs. The roomiest comes first."""

    places: tuple[Place, ...] = ()

    @property
    def room(self) -> int:
        return sum(one.room for one in self.places)

    def fewest_for(self, ranks: int) -> tuple[Place, ...]:
        """Places of which a job with so many ranks needs every one."""
        rooms = itertools.accumulate(one.room for one in self.places)
        return self.places[: 1 + sum(room < ranks for room in rooms)]

    @property
    def model(self) -> str:
        return self.places[0].model if self.places else ""

    @property
    def device(self) -> str:
        return "gpu" if self.model else "cpu"


def aliases(nodes: Sequence[types.NodeView]) -> dict[str, str]:
    """What the report calls each node."""
    names = sorted(one["name"] for one in nodes)
    return {name: f"node-{number}" for number, name in enumerate(names, 1)}


def places(nodes: Sequence[types.NodeView], gpus: Sequence[types.GpuView]) -> list[Place]:
    """With or without room."""
    found, alias = [], aliases(nodes)
    for node in sorted(nodes, key=lambda one: one["name"]):
        name = node["name"]
        if not node["slots"] or node["status"] != "ALIVE":
            continue
        free = max(0, node["slots"] - node["slots_used"])
        own = [one for one in gpus if one["node"] == name]
        for model in sorted({one["model"] for one in own}) or [""]:
            idle = sum(one["model"] == model and is_free(one) for one in own)
            is_mig = any(one["model"] == model and one["mig"] for one in own)
            room = min(free, idle if model else free, 1 if is_mig else free)
            found.append(Place(name=name, alias=alias[name], room=room, model=model, is_mig=is_mig))
    return found


def is_free(gpu: types.GpuView) -> bool:
    return gpu["usable"] and not gpu["in_use"]


def likeness(place: Place, probe: Probe) -> str:
    """Devices for which this is equal must compute the same bits."""
    return f"{place.model or probe.processor} with torch {probe.torch}"


def largest_pool(now: Sequence[Place], probes: Mapping[Place, Probe]) -> Pool:
    """Of the probed places as they are ``now``: GPUs if the cluster has any, since CPUs would say nothing about those."""
    kinds = {(place.name, place.model): likeness(place, one) for place, one in probes.items()}
    has_gpus = any(one.model for one in now)
    alike = defaultdict(list)
    for place in sorted(now, key=lambda one: -one.room):
        kind = kinds.get((place.name, place.model))
        if kind and place.room and not place.is_mig and bool(place.model) == has_gpus:
            alike[kind].append(place)
    pools = (Pool(tuple(one[:MAX_POOL_NODES])) for one in alike.values())
    return max(pools, key=lambda one: one.room, default=Pool())
