"""Which trees are needed: those that jobs and datasets name, and those on their way to that. Pure."""

from __future__ import annotations

from collections.abc import Container, Iterable
from itertools import chain

from msgspec import Struct

from distroml.common.lru import put_newest
from distroml.consensus.state import ClusterState
from distroml.model import Job, trees
from distroml.runtime.storage.peers.placement import DEFAULT_COPIES
from distroml.spec.store_urls import LOCAL

LEASE_S = 3600.0
"""How long a tree that was sent or copied waits for the job that names it."""
INDEX_COPIES = 3
"""An index is small, and to make it again means reading the whole dataset."""
MAX_LEASES = 4096
"""Beyond these the oldest one ends; its blobs still have their grace."""


class Root(Struct, frozen=True):
    """A tree that is kept on the nodes' own disks."""

    tree: str
    key: str
    """Gives the order of nodes. All trees of a folder have the same, so the nodes with the last one get the next."""
    replicas: int


def code_root(tree: str, replicas: int | None = None) -> Root:
    """Code is never on fewer nodes than by default: an acknowledged job does not depend on a single one."""
    return Root(tree, tree, max(DEFAULT_COPIES, replicas or 0))


def folder_root(tree: str, job: Job) -> Root:
    return Root(tree, job.run_id, job.spec.checkpointing.replicas or DEFAULT_COPIES)


def index_root(tree: str) -> Root:
    return Root(tree, tree, INDEX_COPIES)


def indexes_of(state: ClusterState) -> list[str]:
    """The indexes of all datasets. That of a removed one stays while a job has it: it locates where its checkpoints stand."""
    registered = (one for shelf in state.datasets.values() for one in shelf.all_versions())
    pinned = (one.dataset for job in state.jobs.values() for one in job.datasets)
    earlier = (one for job in state.jobs.values() for versions in job.lineage for one in versions)
    running = (task.order for task in state.dataset_tasks.values() if task.is_running)
    previous = (order.previous for order in running if order.previous)
    return list(dict.fromkeys(one.index for one in chain(registered, pinned, earlier, previous)))


def code_of(job: Job) -> tuple[str, ...]:
    code = job.spec.code
    return (code,) if code is not None and trees.is_name(code) else ()


def folder_of(job: Job) -> tuple[str, ...]:
    return job.folder.trees if job.folder else ()


def is_shared(job: Job) -> bool:
    """Whether its folder is in a store that all nodes share."""
    return job.spec.checkpointing.store != LOCAL


def replicated(jobs: Iterable[Job]) -> dict[str, Root]:
    """What the nodes keep copies of, those of active jobs first; if jobs share a tree, the highest
    number of copies applies."""
    found: dict[str, Root] = {}
    for job in sorted(jobs, key=lambda job: job.terminal):
        roots = [code_root(name, job.spec.checkpointing.replicas) for name in code_of(job)]
        if not is_shared(job):
            roots += [folder_root(name, job) for name in folder_of(job)]
        for root in roots:
            if root.tree not in found or found[root.tree].replicas < root.replicas:
                found[root.tree] = root
    return found


class Roots:
    """What one node must not collect."""

    def __init__(self) -> None:
        self._leases: dict[str, float] = {}
        """When each ends, the oldest first."""
        self._committed: set[str] = set()
        self._owners: dict[str, Job] = {}
        """Jobs whose folders are on the nodes' disks, as last seen."""

    def lease(self, tree: str, now_s: float) -> None:
        """Keep a tree until a job names it."""
        put_newest(self._leases, tree, now_s + LEASE_S, MAX_LEASES)

    def leased(self, now_s: float) -> set[str]:
        return {tree for tree, until_s in self._leases.items() if until_s > now_s}

    def note(self, job: Job) -> None:
        """To be called after each change of a job: a tree may be committed and superseded between two collections."""
        for tree in folder_of(job):
            self._leases.pop(tree, None)
            self._committed.add(tree)
        if job.folder and not is_shared(job):
            self._owners[job.job_id] = job

    def removed_jobs(self, job_ids: Container[str]) -> list[Job]:
        """Jobs that are no longer among these. Their folders are needed until ``release``."""
        return [job for job_id, job in self._owners.items() if job_id not in job_ids]

    def release(self, job: Job) -> None:
        del self._owners[job.job_id]

    def scan(self, jobs: Iterable[Job], now_s: float) -> tuple[set[str], set[str]]:
        """Trees that are needed now, and those of folders that have ceased to be since the last scan."""
        named: set[str] = set()
        for job in jobs:
            named.update(code_of(job))
            if not (job.terminal and is_shared(job)):
                self.note(job)
                named.update(folder_of(job))
        named.update(tree for job in self._owners.values() for tree in folder_of(job))
        superseded = self._committed - named
        self._committed -= superseded
        return named | self.leased(now_s), superseded
