"""Checks whether the nodes' caches can hold a job's working set. No I/O.

A smaller cache evicts chunks that other processes on the host still need, so they are fetched many times.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from distroml.model.datasets.dataset import PinnedDataset
from distroml.runtime.datasets.order.sizing import working_set_bytes
from distroml.spec import JobSpec
from distroml.spec.store_urls import is_on_disk


class NodeCapacity(NamedTuple):
    """The worker slots and cache capacity of one node."""

    slots: int
    cache_bytes: int
    """The cache limit, or 0 if the node has not reported it."""


def refusal(
    pinned: Sequence[PinnedDataset], spec: JobSpec, rooms: Mapping[str, NodeCapacity]
) -> str:
    """Return an error message with remedies if a node's cache is too small for the job, else an empty string.

    Args:
        rooms: the capacity of each node that the job may run on, by node name.
    """
    shards = spec.resources.workers
    slots = sum(room.slots for room in rooms.values())
    ranks = max(spec.resources.min_workers or shards, min(shards, slots))
    shortages = []
    for node, room in sorted(rooms.items()):
        local_shards = min(shards, -(-room.slots * shards // ranks))
        needed_bytes = cached_working_set_bytes(pinned, local_shards, shards)
        if room.slots and 0 < room.cache_bytes < needed_bytes:
            shortages.append((needed_bytes, node, local_shards))
    if not shortages:
        return ""
    needed_bytes, node, local_shards = max(shortages, key=lambda shortage: shortage[0])
    names = ", ".join(pin.dataset.reference for pin in pinned if not is_on_disk(pin.dataset.url))
    others = f" This applies to {len(shortages)} nodes in total." if len(shortages) > 1 else ""
    return (
        f"dataset: node '{node}' may compute {local_shards} of the job's {shards} logical shards, and then needs {needed_bytes:,} "
        f"bytes of {names} at once. Its cache of {rooms[node].cache_bytes:,} bytes is too small for that.{others} Start "
        f"it with --data-cache-bytes {needed_bytes} or more, or register the files with a smaller chunk_bytes."
    )


def cached_working_set_bytes(pinned: Sequence[PinnedDataset], shards_here: int, shards: int) -> int:
    """Return the working set size of a job's remote datasets on a host with ``shards_here`` of its logical shards."""
    return sum(
        working_set_bytes(pin.dataset.extent, pin.lanes, shards_here, shards)
        for pin in pinned
        if not is_on_disk(pin.dataset.url)
    )
