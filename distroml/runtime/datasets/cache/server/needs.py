"""Predicts which chunks the jobs on a node will read again, so that the cache evicts others first."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, NamedTuple

from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError
from distroml.model.datasets.dataset import DatasetVersion, PinnedDataset
from distroml.runtime.datasets.cache.by_hash import ByHash
from distroml.runtime.datasets.cache.disk_cache import DiskCache
from distroml.runtime.datasets.cache.server.budget import cached_working_set_bytes
from distroml.runtime.datasets.cache.server.keys import key_of, scope_of
from distroml.spec.store_urls import is_on_disk

if TYPE_CHECKING:
    from distroml.runtime.datasets.index import Index

AT_ONCE = 8192
"""The number of hashes converted per numpy call, during which the node's event loop cannot run."""
UNKNOWN_WORKING_SET_PARTS = 16
"""The divisor of the cache limit that gives the minimum working set, since jobs may also read unpinned datasets."""


class JobShards(NamedTuple):
    """The datasets and logical shards that one job reads on a node."""

    job_id: str
    pinned: tuple[PinnedDataset, ...]
    shards_here: tuple[int, ...]
    shards: int
    is_planned: bool
    """Whether the job's reads are predictable from ``shards_here``. Otherwise only its past reads are known."""


def shares_of(state: ClusterState, node: str) -> list[JobShards]:
    """Return a ``JobShards`` for each active job that has ranks on ``node``."""
    shares = []
    for job in state.active_jobs():
        members = job.generation.members if job.generation else ()
        ranks = {member.rank for member in members if member.node == node}
        if job.generation and ranks:
            count = job.spec.resources.workers
            owners = job.generation.owners_of(count) if job.datasets else ()
            here = tuple(shard for shard, rank in enumerate(owners) if rank in ranks)
            is_planned = bool(job.datasets) and job.spec.script is None
            shares.append(JobShards(job.job_id, job.datasets, here, count, is_planned))
    return shares


def chunks_of(index: Index, pinned: PinnedDataset, share: JobShards) -> Iterator[bytes]:
    """Yield the hashes of all chunks of a dataset that a job reads on this node. The seed affects only their order."""
    from distroml.runtime.datasets.order.lanes import (
        LaneOrder,  # a node without slots may lack numpy
    )

    rows, files = index.chunks["rows"], index.chunks["file"]
    order = LaneOrder(rows, files, len(index.names), pinned.dataset.digest, 0, pinned.lanes)
    for shard in share.shards_here:
        chunks = order.chunks_of_shard(shard, share.shards)
        for first in range(0, len(chunks), AT_ONCE):
            batch = chunks[first : first + AT_ONCE]
            yield from index.chunks["hash"][batch].tolist()
            yield from index.files["shared_hash"][files[batch]].tolist()


class CachePrioritizer:
    """Keeps the cache's eviction priorities in line with the jobs that run on this node.

    Args:
        index: a blocking callback that returns the index of a dataset version.
    """

    def __init__(
        self,
        node: str,
        cache: DiskCache,
        state: Callable[[], ClusterState],
        index: Callable[[DatasetVersion], Index],
    ) -> None:
        self._node, self._cache, self._state, self._index = node, cache, state, index
        self._lock = threading.Lock()
        self._seen_index = -1
        self._shares: list[JobShards] | None = None
        self._has_projects = False

    def refresh(self, *, anew: bool = False) -> None:
        """Update eviction priorities if jobs have started, finished or moved on this node.

        Call this before writing a chunk. It blocks only if something changed.

        Args:
            anew: force an update, because the cache has discovered chunks on its disk.
        """
        with self._lock:
            state = self._state()
            if state.index == self._seen_index and not anew:
                return
            self._seen_index, shares = state.index, shares_of(state, self._node)
            has_projects = bool(state.projects)  # the keys of chunks depend on it
            if (shares, has_projects) != (self._shares, self._has_projects) or anew:
                self._shares, self._has_projects = shares, has_projects
                self._update_cache(shares)

    def _update_cache(self, shares: list[JobShards]) -> None:
        planned = ByHash[None]()
        unplanned_jobs = set()
        for share in shares:
            unplanned_jobs.add(share.job_id)
            with contextlib.suppress(DistroMLError):  # without an index, the job stays unplanned
                if share.is_planned:
                    for digest in self._planned(share):
                        planned.part(digest)[digest] = None
                    unplanned_jobs.remove(share.job_id)
        working_set_bytes = sum(
            cached_working_set_bytes(job.pinned, len(job.shards_here), job.shards) for job in shares
        )
        self._cache.reconsider(
            lambda digest, user: digest in planned or user in unplanned_jobs,
            max(working_set_bytes, self._cache.budget_bytes // UNKNOWN_WORKING_SET_PARTS),
        )
        planned.clear()  # freeing it all in one call would block other threads

    def _planned(self, share: JobShards) -> Iterator[bytes]:
        for pin in share.pinned:
            if not is_on_disk(pin.dataset.url):
                scope = scope_of(self._state(), pin.dataset.url)
                for digest in chunks_of(self._index(pin.dataset), pin, share):
                    yield key_of(digest, scope)
