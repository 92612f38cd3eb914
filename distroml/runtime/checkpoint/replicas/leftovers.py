"""Locates the checkpoints of a job that an earlier version removed without recording a list of them."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Mapping

from msgspec import Struct

from distroml.model import Checkpoint, Node, NodeStatus
from distroml.model.jobs.leftovers import Leftover
from distroml.runtime.checkpoint.inspection import survey
from distroml.runtime.checkpoint.replicas.cluster_store import ClusterStore
from distroml.spec.store_urls import LOCAL


class Located(Struct, frozen=True):
    """The checkpoints of a removed job that were found on reachable nodes."""

    checkpoints: tuple[Checkpoint, ...]
    may_be_on: tuple[str, ...]
    """The unreachable nodes that may have the rest, if some checkpoints were not found.

    If there are no such nodes, nothing counts as lost: earlier versions let the owner delete these files by hand.
    """


async def locate(
    store: ClusterStore,
    job_id: str,
    left: Leftover,
    nodes: Mapping[str, Node],
    reachable: Container[str],
) -> Located:
    """Find a removed job's checkpoints by reading the manifests in its directory on all reachable nodes.

    Args:
        left: the record of the files that the job left behind.

    Raises:
        StoreError: a node did not respond.
    """
    listing = await asyncio.to_thread(
        survey, store, LOCAL, thorough=False, stopped=lambda: False, below=job_id
    )
    checkpoints = tuple(
        entry.checkpoint
        for entry in listing.found
        if job_id in left.directories or entry.checkpoint.directory in left.directories
    )
    if sum(checkpoint.size_bytes for checkpoint in checkpoints) >= left.size_bytes:
        return Located(checkpoints, ())
    expected = (name for name, node in nodes.items() if node.status is not NodeStatus.LEFT)
    return Located(checkpoints, tuple(name for name in expected if name not in reachable))
