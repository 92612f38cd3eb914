"""The capacity that a job could use in an otherwise empty cluster. Pure."""

from __future__ import annotations

from collections.abc import Collection

from msgspec import Struct
from msgspec.structs import replace

from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed
from distroml.runtime.coordinator.scheduling.placement import Request
from distroml.runtime.coordinator.scheduling.topology.connectivity import largest, reachable_groups
from distroml.runtime.coordinator.scheduling.topology.hosts import Host
from distroml.runtime.coordinator.scheduling.topology.wishes import TopologyRequest, parts, room


class Capacity(Struct, frozen=True, kw_only=True):
    """The total capacity for jobs with the same needs, including recently lost nodes' slots."""

    nodes: frozenset[str]
    """The usable nodes. Slots are reserved and jobs are preempted for such a job only on these."""
    others: frozenset[str]
    groups: list[frozenset[str]]
    """The groups of usable nodes that can all connect to each other."""
    slots: int
    most: int
    """The most ranks that a single job could get."""
    largest_node: int
    """The slot count of the largest allowed node, even if that is too small for the job."""


class Capacities:
    """A cache of ``Capacity`` by requirements, since hundreds of jobs share a few distinct ones."""

    def __init__(self, hosts: Collection[Host], returning_slots: int = 0) -> None:
        self._hosts, self._returning_slots = hosts, returning_slots
        self._found: dict[
            tuple[frozenset[str], int, GpuNeed | None, TopologyRequest | None], Capacity
        ] = {}
        self.whole = self._find(frozenset(), 0, None, None)

    def of(self, request: Request) -> Capacity:
        wish = request.requirement
        if not request.barred and not request.one_node and request.need is None and wish is None:
            return self.whole
        needs = (
            request.barred,
            request.least if request.one_node or wish else 0,
            request.need,
            wish,
        )
        if needs not in self._found:
            self._found[needs] = self._find(*needs)
        return self._found[needs]

    def by_model(self, request: Request) -> list[GpuNeed]:
        """Return a request's GPU need narrowed to each model that could hold the job alone.

        The need is returned unchanged if no model suffices, or if the job's survivors already mix models.
        """
        need = request.need
        assert need is not None
        if need.model:
            return [need]
        pools = (host.gpus for host in self._hosts if host.gpus and host.node not in request.barred)
        devices = [gpu.device for pool in pools for gpu in pool.suitable(need)]
        survivor_models = {
            device.model for device in devices if device.uuid in request.survivor_gpus
        }
        models = sorted({device.model for device in devices})
        if len(survivor_models) > 1:
            return [need]
        narrowed = (replace(request, need=replace(need, model=model)) for model in models)
        holding = [
            variant.need
            for variant in narrowed
            if variant.need and variant.least <= self.of(variant).most
        ]
        return holding or [need]

    def _find(
        self, barred: frozenset[str], least: int, need: GpuNeed | None, wish: TopologyRequest | None
    ) -> Capacity:
        """Compute a capacity; ``least`` ranks must fit on one node, or in the domains of ``wish``."""
        on_one_node = 0 if wish else least
        allowed = [host for host in self._hosts if host.node not in barred]
        allowed = [host.with_gpus(need) for host in allowed] if need else allowed
        fewest = max(on_one_node, need is not None)
        usable = [host for host in allowed if host.slots >= fewest]
        groups = reachable_groups(usable)
        if wish is None:
            most = largest(usable, groups)
        else:
            most = max(_held(wish, part) for part in _parts(wish, usable, groups))
            if wish.within and not self._returning_slots:
                # The job must not block others in domains that are too small for it.
                large = (part for part in parts(wish, usable) if _held(wish, part) >= least)
                usable = [host for part in large for host in part]
        nodes = frozenset(host.node for host in usable)
        largest_node = max((host.slots for host in allowed if not host.closed), default=0)
        returning = self._returning_slots
        return Capacity(
            nodes=nodes,
            others=frozenset(host.node for host in self._hosts) - nodes,
            groups=groups,
            slots=returning + sum(host.slots for host in usable if not host.closed),
            most=max(returning, largest_node) if on_one_node else returning + most,
            largest_node=largest_node,
        )


def _parts(
    wish: TopologyRequest, hosts: list[Host], groups: list[frozenset[str]]
) -> list[list[Host]]:
    reachable = ([host for host in hosts if host.node in group] for group in groups)
    return [part for some in reachable for part in parts(wish, some)] or [[]]


def _held(wish: TopologyRequest, part: list[Host]) -> int:
    return room(wish, ((host.location, host.slots) for host in part if not host.closed))
