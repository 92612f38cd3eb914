"""Turns a node's loose files into a replicated tree, so that they outlive the node."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable

from distroml.consensus.state import ClusterState
from distroml.errors import StoreError
from distroml.model.nodes.loose_files import LooseFiles, LooseKind
from distroml.model.reports import NodeReport
from distroml.runtime.storage.blobs.roots import loose_root
from distroml.runtime.storage.blobs.service import Blobs
from distroml.runtime.workspace.loose.contents import Measured, copy_to_blobs, measure

SMALL_BYTES = 256 * 1024**2
"""Size up to which files written outside the working directory are replicated when their job finishes.

Anything larger may be a cache, so it waits for a drain or a request.
"""


def is_due(state: ClusterState, record: LooseFiles) -> bool:
    """Return whether a node should replicate the loose files of ``record`` now."""
    if not record.is_only_copy:
        return False
    if record.copy_requested or state.nodes[record.node].drained:
        return True
    directory, job = record.directory, state.jobs.get(record.directory.job_id)
    if directory.kind is not LooseKind.OUTSIDE or directory.size_bytes > SMALL_BYTES:
        return False
    # Copy only once: a directory that keeps changing would otherwise accumulate copies.
    copied = ((other.node, other.directory.path) for other in state.loose.values() if other.tree)
    return job is not None and job.terminal and (record.node, directory.path) not in copied


class Handover:
    """Replicates this node's loose files to other nodes.

    Args:
        report: returns a node's latest report, which includes its free disk space.
    """

    def __init__(self, blobs: Blobs, report: Callable[[str], NodeReport | None]) -> None:
        self._blobs, self._report = blobs, report

    async def copy(self, measured: Measured, *, requested: bool) -> str:
        """Replicate a directory's loose files, and return their tree's name. Raises ``DistroMLError`` or ``OSError``.

        Args:
            requested: whether a user requested the copy, which may then take more than half of a disk's free space.
        """
        size_bytes = measured.directory.size_bytes
        self._check_room(size_bytes if requested else 2 * size_bytes)
        cancelled = threading.Event()
        try:
            tree = await asyncio.to_thread(self._store, measured, cancelled)
        finally:
            cancelled.set()
        self._blobs.lease(tree)
        placed = await self._blobs.replicate(loose_root(tree), None)
        if placed.lacking and not placed.held:
            raise StoreError(placed.why)
        return tree

    def _check_room(self, needed_bytes: int) -> None:
        """Raise ``StoreError`` if this node or a voter reports less than ``needed_bytes`` free in its store.

        Learners' copies go to voters, whose Raft logs must not run out of space.
        """
        for node in sorted({self._blobs.node, *self._blobs.voters}):
            report = self._report(node)
            for disk in report.condition.disks if report and report.condition else ():
                is_usable = disk.use == "store" and disk.size_bytes and not disk.trouble
                if is_usable and disk.free_bytes < needed_bytes:
                    raise StoreError(f"node {node} has too little free disk space")

    def _store(self, measured: Measured, cancelled: threading.Event) -> str:
        def check() -> None:
            if cancelled.is_set():
                raise StoreError("the node is stopping")

        tree = copy_to_blobs(measured, self._blobs.disk.blobs, check)
        if measure(self._blobs.node, measured.place) != measured:
            raise StoreError("the files changed while they were copied")
        return tree
