"""Division of GPUs among nodes that share a host, so that only one node offers each GPU."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping

from msgspec.structs import replace

from distroml.runtime.coordinator.gpu_allocation.pools import GpuPool


def divided(pools: Mapping[str, GpuPool], free_slots: Mapping[str, int]) -> dict[str, GpuPool]:
    """Return the pools with each shared GPU left in exactly one node's pool.

    A GPU stays with the node where a process holds it, or else where it is out of use. The rest go to the first node
    with free slots, so that they stay together.
    """
    listing: defaultdict[str, list[str]] = defaultdict(list)
    unusable = set()
    for node, pool in sorted(pools.items()):
        for gpu in (gpu for gpu in pool.gpus if not gpu.missing or gpu.uuid in pool.busy):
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
    for uuid in sorted(listing, key=lambda uuid: len(listing[uuid]) > 1 and not tied_to(uuid)):
        owner = min(tied_to(uuid) or listing[uuid], key=lambda node: room[node] <= 0)
        room[owner] -= uuid not in pools[owner].busy and (owner, uuid) not in unusable
        dropped |= {(node, uuid) for node in listing[uuid] if node != owner}
    return {
        node: replace(pool, gpus=tuple(gpu for gpu in pool.gpus if (node, gpu.uuid) not in dropped))
        for node, pool in pools.items()
    }
