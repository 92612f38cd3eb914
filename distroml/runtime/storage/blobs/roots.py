"""Garbage collection roots: the trees that jobs and datasets reference or are about to. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain

from msgspec import Struct

from distroml.common.lru import put_newest
from distroml.consensus.accounting import inventory
from distroml.consensus.state import ClusterState
from distroml.model import Job, trees
from distroml.model.jobs.leftovers import Leftover, jobs_with_files, keeps_code
from distroml.runtime.storage.peers.placement import DEFAULT_COPIES
from distroml.spec.store_urls import LOCAL

LEASE_S = 3600.0
"""How long an uploaded or copied tree is retained before a job must reference it."""
INDEX_COPIES = 3
"""Number of replicas of a dataset index. Indexes are small, and rebuilding one reads the whole dataset."""
MAX_LEASES = 4096
"""Maximum number of leases. The oldest is evicted first; its blobs still get their grace period."""


class Root(Struct, frozen=True):
    """A tree to replicate on the nodes' disks, with its placement key and number of replicas."""

    tree: str
    key: str
    """The placement key. All trees of a folder share one, so successive versions go to the same nodes."""
    replicas: int


def code_root(tree: str, replicas: int | None = None) -> Root:
    """Return the root for a code tree.

    Code gets at least the default number of replicas, so that an acknowledged job never depends on one node.
    """
    return Root(tree, tree, max(DEFAULT_COPIES, replicas or 0))


def folder_root(tree: str, job: Job) -> Root:
    return Root(tree, job.run_id, job.spec.checkpointing.replicas or DEFAULT_COPIES)


def index_root(tree: str) -> Root:
    return Root(tree, tree, INDEX_COPIES)


def loose_root(tree: str) -> Root:
    return Root(tree, tree, DEFAULT_COPIES)


def indexes_of(state: ClusterState) -> list[str]:
    """Return the index trees of all datasets that are registered or used by a job or running task.

    A removed dataset's index is retained while a job uses it, because it maps the job's checkpoints to positions in the
    data.
    """
    registered = (version for shelf in state.datasets.values() for version in shelf.all_versions())
    jobs = state.file_owners()
    pinned = (pin.dataset for job in jobs for pin in job.datasets)
    earlier = (version for job in jobs for versions in job.lineage for version in versions)
    running = (task.order for task in state.dataset_tasks.values() if task.is_running)
    previous = (order.previous for order in running if order.previous)
    indexes = (version.index for version in chain(registered, pinned, earlier, previous))
    # A dataset that was opened by path has only the list of its files.
    listings = (pin.tree for job in jobs for pin in job.path_pins.values())
    return list(dict.fromkeys(chain(indexes, listings)))


def code_of(job: Job) -> tuple[str, ...]:
    code = job.spec.code
    return (code,) if code is not None and trees.is_name(code) else ()


def folder_of(job: Job) -> tuple[str, ...]:
    return job.folder.trees if job.folder else ()


def is_shared(job: Job) -> bool:
    """Return whether a job's files are stored in a shared store rather than on the nodes' disks."""
    return job.spec.checkpointing.store != LOCAL


def replicated(jobs: Iterable[Job], *, removed: bool = False) -> dict[str, Root]:
    """Return the trees to replicate for ``jobs``, those of active jobs first.

    If several jobs share a tree, the highest number of replicas applies.
    """
    by_tree: dict[str, Root] = {}
    for job in sorted(jobs, key=lambda job: job.terminal):
        roots = [
            code_root(name, job.spec.checkpointing.replicas)
            for name in code_of(job)
            if not removed or keeps_code(job)
        ]
        if not is_shared(job):
            roots += [folder_root(name, job) for name in folder_of(job)]
        for root in roots:
            if root.tree not in by_tree or by_tree[root.tree].replicas < root.replicas:
                by_tree[root.tree] = root
    return by_tree


class Roots:
    """Tracks the trees that one node must not garbage-collect."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._leases: dict[str, float] = {}
        """The expiry time of each leased tree, oldest first."""
        self._committed: set[str] = set()
        self._owners: dict[str, tuple[Job, tuple[str, ...]]] = {}
        """Jobs whose folders are on the nodes' disks, as last seen, with their trees."""
        self._leftovers: Mapping[str, Leftover] = {}
        self._exported: set[str] = set()
        """Ids of removed jobs whose locally available files this node has exported."""
        self._arrived: set[str] = set()
        """The trees that were copied here since ``to_export`` was last called."""

    def lease(self, tree: str, now_s: float) -> None:
        """Protect a tree from collection for ``LEASE_S``, giving a job time to reference it."""
        put_newest(self._leases, tree, now_s + LEASE_S, MAX_LEASES)

    def leased(self, now_s: float) -> set[str]:
        return {tree for tree, until_s in self._leases.items() if until_s > now_s}

    def note(self, job: Job) -> None:
        """Record the committed trees of a job's working directory.

        Call this after every change to a job, since a tree may be committed and superseded between two collections.
        """
        names = folder_of(job)
        self._note_committed(names)
        if names and not is_shared(job):
            self._owners[job.job_id] = (job, names)

    def note_freed(self, leftovers: Mapping[str, Leftover]) -> None:
        """Release the folders of removed jobs whose storage was freed.

        Call this after every log entry, since a record may be gone by the next collection.
        """
        if leftovers is self._leftovers:
            return
        self._leftovers = leftovers
        for job_id, leftover in leftovers.items():
            if leftover.freed:
                self._release(job_id)
            if leftover.deletion and self._node in leftover.deletion.pending:
                self._note_committed(leftover.deletion.trees)

    def note_arrived(self, tree: str) -> None:
        """Record that a whole copy of a tree has come from other nodes."""
        self._arrived.add(tree)

    def to_export(self, state: ClusterState) -> list[Job]:
        """Return the removed jobs whose working directories this node has yet to export as plain files.

        If a job's record is gone, its blobs are retained until ``note_exported``.
        """
        self.note_freed(state.leftovers)
        self._note_removed(state)
        arrived, self._arrived = self._arrived, set()
        self._exported = {
            job_id
            for job_id in self._exported
            if state.file_owner(job_id) and arrived.isdisjoint(self._owners[job_id][1])
        }
        return [
            job
            for job_id, (job, _) in self._owners.items()
            if job_id not in state.jobs and job_id not in self._exported
        ]

    def keeps(self, job: Job) -> bool:
        """Return whether this node still retains the files of a job from ``to_export``; they may have been freed."""
        return job.job_id in self._owners

    def note_exported(self, job: Job, state: ClusterState) -> None:
        """Record that a removed job's files were exported; its blobs then stay only while the state lists them."""
        if (owner := state.file_owner(job.job_id)) and owner.folder:
            self._exported.add(job.job_id)
        else:
            self._release(job.job_id)

    def scan(self, state: ClusterState, now_s: float) -> tuple[set[str], set[str]]:
        """Return the trees that are needed now, and the trees superseded since the last scan."""
        named = set(inventory.loose_trees(state))
        self._note_committed(named)
        for job in state.jobs.values():
            named.update(code_of(job))
            if not (job.terminal and is_shared(job)):
                self.note(job)
                named.update(folder_of(job))
        self._note_removed(state)
        for job in filter(keeps_code, jobs_with_files(state.leftovers)):
            named.update(code_of(job))
        named.update(tree for _, names in self._owners.values() for tree in names)
        superseded = self._committed - named
        self._committed -= superseded
        return named | self.leased(now_s), superseded

    def _note_removed(self, state: ClusterState) -> None:
        for job in jobs_with_files(state.leftovers):
            known = self._owners.get(job.job_id)
            if job.folder and not is_shared(job) and (known is None or known[0] is not job):
                self.note(job)

    def _note_committed(self, names: Iterable[str]) -> None:
        for tree in names:
            self._leases.pop(tree, None)
            self._committed.add(tree)

    def _release(self, job_id: str) -> None:
        self._owners.pop(job_id, None)
        self._exported.discard(job_id)
