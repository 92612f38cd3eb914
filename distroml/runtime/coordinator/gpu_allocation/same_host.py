"""Several nodes on one host may list the same GPUs. In each turn, only one of them offers each."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from distroml.runtime.coordinator.gpu_allocation.pools import GpuPool


def divided(pools: Mapping[str, GpuPool], free_slots: Mapping[str, int]) -> dict[str, GpuPool]:
    """The pools, with each GPU left in that of one node.

    That is the node on which a process has it, or else on which it is out of use. The others go to the first node that has
    slots for them, so that they stay together.
    """
    listing: defaultdict[str, list[str]] = defaultdict(list)
    unusable = set()
    for node, pool in sorted(pools.items()):
        for gpu in (one for one in pool.gpus if not one.missing or one.uuid in pool.busy):
            listing[gpu.uuid].append(node)
            if not gpu.is_usable:
                unusable.add((node, gpu.uuid))

    def tied_to(uuid: str) -> list[str]:
        nodes = listing[uuid]
        return (
            [node for node in nodes if uuid in pools[node].busy]
            or [node for node in nodes if uuid in pools[node].reserved]
            or [node for node in nodes if (node, uuid) in unusable]
        )

    if all(len(nodes) == 1 for nodes in listing.values()):
        return dict(pools)
    room, dropped = Counter(free_slots), set()
    for uuid in sorted(listing, key=lambda one: len(listing[one]) > 1 and not tied_to(one)):
        owner = min(tied_to(uuid) or listing[uuid], key=lambda node: room[node] <= 0)
        room[owner] -= uuid not in pools[owner].busy and (owner, uuid) not in unusable
        dropped |= {(node, uuid) for node in listing[uuid] if node != owner}
    return {
        node: replace(pool, gpus=tuple(one for one in pool.gpus if (node, one.uuid) not in dropped))
        for node, pool in pools.items()
    }
