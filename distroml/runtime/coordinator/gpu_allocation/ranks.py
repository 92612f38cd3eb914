"""Assignment of GPUs to ranks that are already placed on nodes."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence

from distroml.model import Member
from distroml.runtime.coordinator.gpu_allocation.pools import GpuNeed, GpuPool


def gpus_for(
    members: Sequence[Member],
    need: GpuNeed,
    pools: Mapping[str, GpuPool | None],
    kept: Mapping[int, str],
    prepared: Collection[str] = (),
) -> tuple[str, ...]:
    """Return a GPU UUID for each member, or an empty string where the node's GPUs are unknown.

    Args:
        kept: the GPU of each rank whose process stays; a process cannot change its GPU.
        prepared: the GPUs of the job's spares, which new ranks get first.
    """
    by_node: defaultdict[str, list[int]] = defaultdict(list)
    for member in members:
        by_node[member.node].append(member.rank)
    by_rank: dict[int, str] = {}
    for node, ranks in by_node.items():
        if (pool := pools.get(node)) is None:
            continue
        by_rank |= {rank: kept[rank] for rank in ranks if rank in kept}
        new = [rank for rank in ranks if rank not in kept]
        own = [kept[rank] for rank in ranks if rank in kept]
        ready = [device.uuid for device in pool.free(need) if device.uuid in prepared]
        ready = [uuid for uuid in ready if uuid not in own][: len(new)]
        chosen = pool.choose(need, len(new) - len(ready), [*own, *ready])
        by_rank |= zip(new, [*ready, *chosen], strict=True)
    return tuple(by_rank.get(member.rank, "") for member in members)
