"""Whether the caches of the nodes can hold a job's working set. Pure.

Below that, chunks are dropped while other processes of the host still wait for them, and are fetched many times over.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from distroml.model.datasets.dataset import PinnedDataset
from distroml.runtime.datasets.order.sizing import working_set_bytes
from distroml.spec import JobSpec
from distroml.spec.store_urls import is_on_disk


class Room(NamedTuple):
    """What a node offers."""

    slots: int
    cache_bytes: int
    """0: not reported."""


def refusal(pinned: Sequence[PinnedDataset], spec: JobSpec, rooms: Mapping[str, Room]) -> str:
    """Why the job cannot be taken, with the numbers and the remedies; empty if it can.

    Args:
        rooms: by name, the nodes that it may run on.
    """
    shards = spec.resources.workers
    slots = sum(room.slots for room in rooms.values())
    ranks = max(spec.resources.min_workers or shards, min(shards, slots))
    short = []
    for node, room in sorted(rooms.items()):
        here = min(shards, -(-room.slots * shards // ranks))
        needed_bytes = cached_working_set_bytes(pinned, here, shards)
        if room.slots and 0 < room.cache_bytes < needed_bytes:
            short.append((needed_bytes, node, here))
    if not short:
        return ""
    needed_bytes, node, here = max(short, key=lambda one: one[0])
    names = ", ".join(one.dataset.reference for one in pinned if not is_on_disk(one.dataset.url))
    others = f" This applies to {len(short)} nodes in total." if len(short) > 1 else ""
    return (
        f"dataset: node '{node}' may compute {here} of the job's {shards} logical shards, and then needs {needed_bytes:,} "
        f"bytes of {names} at once. Its cache of {rooms[node].cache_bytes:,} bytes is too small for that.{others} Start "
        f"it with --data-cache-bytes {needed_bytes} or more, or register the files with a smaller chunk_bytes."
    )


def cached_working_set_bytes(pinned: Sequence[PinnedDataset], shards_here: int, shards: int) -> int:
    """The working set of a job's datasets in buckets, on a host with so many of its logical shards."""
    return sum(
        working_set_bytes(one.dataset.extent, one.lanes, shards_here, shards)
        for one in pinned
        if not is_on_disk(one.dataset.url)
    )
