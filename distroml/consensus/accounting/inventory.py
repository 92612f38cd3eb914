"""The inventory of everything the cluster stores, with owner, size and location.

The inventory is a pure function of the replicated state, so it is identical on every node and needs no synchronization.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Container, Iterator
from typing import Literal

from msgspec import Struct

from distroml.common.text.sizes import files_and_size
from distroml.consensus.accounting.usage import stored_bytes
from distroml.consensus.state import ClusterState
from distroml.model import GONE, Checkpoint, CheckpointStatus, Job, Node
from distroml.model.jobs.leftovers import Leftover
from distroml.model.levels import Feature
from distroml.model.nodes.loose_files import LooseFiles, LooseKind
from distroml.model.reports import NodeReport
from distroml.spec.store_urls import LOCAL

Kind = Literal[
    "checkpoints", "files", "code", "dataset", "leftovers", "uncommitted", "outside", "unlisted"
]


class Item(Struct, frozen=True, gc=False, kw_only=True):
    """One owner's stored data of one type in one location. Sizes exclude replicas."""

    owner: str
    """A job's id, or a version of a dataset; empty if it is unknown."""
    project: str
    kind: Kind
    size_bytes: int
    counted_bytes: int
    """The bytes that count against the project's quota."""
    store: str = LOCAL
    node: str = ""
    """The node that has the only copy of loose files."""
    loose_id: str = ""
    """The item's key in ``ClusterState.loose``; empty if it has none."""


def items(state: ClusterState) -> Iterator[Item]:
    """Yield every item that the cluster stores.

    Code shared by several jobs of a project is listed once, under the first of them.
    """
    listed_code: set[tuple[str, str | None]] = set()
    for job in state.jobs.values():
        yield from _saves_of(job)
    for job in state.file_owners():
        if job.code_bytes and (code := (job.project, job.spec.code)) not in listed_code:
            listed_code.add(code)
            yield _counted(job.job_id, job.project, "code", job.code_bytes, LOCAL)
    for job_id, leftover in state.leftovers.items():
        if leftover.size_bytes:
            yield _counted(
                job_id, leftover.project, "leftovers", leftover.size_bytes, leftover.store
            )
    for catalog in state.datasets.values():
        for version in catalog.all_versions():
            yield Item(
                owner=version.reference,
                project=version.project,
                kind="dataset",
                size_bytes=version.extent.size_bytes,
                counted_bytes=0,
                store=version.url,
            )
    for name, loose in state.loose.items():
        yield loose_item(state, name, loose)


def checkpoints_on_disks(job: Job) -> list[Checkpoint]:
    """Return the checkpoints that a job needs in the ``local`` store, newest first.

    These are the checkpoints that get repaired and backed up.
    """
    initial = () if job.initial is None or job.terminal else (job.initial,)
    return [
        checkpoint
        for checkpoint in (*reversed(job.checkpoints), *initial)
        if checkpoint.store == LOCAL and checkpoint.status is CheckpointStatus.COMMITTED
    ]


def leftovers_without_list(state: ClusterState) -> dict[str, Leftover]:
    """Return the records of removed jobs' local files that have no list of checkpoints.

    Older versions recorded only directories and a size.
    """
    return {
        job_id: leftover
        for job_id, leftover in state.leftovers.items()
        if leftover.job is None and leftover.size_bytes and leftover.store == LOCAL
    }


def loose_item(state: ClusterState, name: str, loose: LooseFiles) -> Item:
    """Convert a record of loose files to an inventory item."""
    return Item(
        owner=loose.directory.job_id,
        project=loose.project,
        kind=loose.directory.kind.value,
        size_bytes=loose.directory.size_bytes,
        counted_bytes=loose.counted_bytes if _counts(state, loose) else 0,
        node=loose.node if loose.is_only_copy else "",
        loose_id=name,
    )


def _saves_of(job: Job) -> Iterator[Item]:
    by_store: Counter[str] = Counter()
    for checkpoint in job.checkpoints:
        by_store[checkpoint.store] += checkpoint.size_bytes
    for store, size_bytes in by_store.items():
        yield _counted(job.job_id, job.project, "checkpoints", size_bytes, store)
    if job.folder and (size_bytes := job.folder.size_bytes):
        yield _counted(job.job_id, job.project, "files", size_bytes, job.spec.checkpointing.store)


def _counted(owner: str, project: str, kind: Kind, size_bytes: int, store: str) -> Item:
    return Item(
        owner=owner,
        project=project,
        kind=kind,
        size_bytes=size_bytes,
        counted_bytes=size_bytes,
        store=store,
    )


def _counts(state: ClusterState, loose: LooseFiles) -> bool:
    """Return whether loose files count against their project's quota."""
    return bool(loose.project) and not loose.discarded and not is_lost(state, loose)


def project_bytes(state: ClusterState, projects: Container[str]) -> Counter[str]:
    """Return the total ``counted_bytes`` of each of ``projects``.

    This avoids building items, because every submission under a storage quota calls it.
    """
    jobs = (job for job in state.jobs.values() if job.spec.project in projects)
    return stored_bytes(jobs, state.leftovers.values()) + loose_bytes(state)


def leftover_bytes(state: ClusterState) -> Counter[str]:
    """Return the bytes stored only for removed and evicted jobs, by project."""
    sharing_code = [job for job in state.jobs.values() if job.code_bytes] if state.leftovers else []
    return stored_bytes(sharing_code, state.leftovers.values()) - stored_bytes(sharing_code)


def loose_bytes(state: ClusterState) -> Counter[str]:
    """Return the total ``counted_bytes`` of loose files, by project."""
    counted: Counter[str] = Counter()
    for loose in state.loose.values():
        if _counts(state, loose):
            counted[loose.project] += loose.counted_bytes
    return counted


def is_lost(state: ClusterState, loose: LooseFiles) -> bool:
    """Return whether the only copy of the files was on a node that is no longer in the cluster."""
    return loose.is_only_copy and loose.node not in state.nodes


def only_copies(state: ClusterState, node: str | None = None) -> dict[str, LooseFiles]:
    """Return the unreplicated loose files on ``node``, or on all nodes if it is None, by id."""
    return {
        name: loose
        for name, loose in state.loose.items()
        if loose.is_only_copy and node in (None, loose.node)
    }


def only_copies_by_node(state: ClusterState) -> dict[str, list[LooseFiles]]:
    """Group all ``only_copies`` by their nodes."""
    by_node: dict[str, list[LooseFiles]] = {}
    for loose in only_copies(state).values():
        by_node.setdefault(loose.node, []).append(loose)
    return by_node


def loose_trees(state: ClusterState) -> list[str]:
    """Return the trees of replicated loose files, which are retained, repaired and backed up."""
    return list(dict.fromkeys(loose.tree for loose in state.loose.values() if loose.tree))


def recorded_runs(state: ClusterState) -> dict[str, str]:
    """Map run ids to job ids, for the runs whose loose files are kept even though their job may have been evicted."""
    evicted = (
        leftover.job for leftover in state.leftovers.values() if leftover.evicted and leftover.job
    )
    directories = (loose.directory for loose in state.loose.values())
    return {job.run_id: job.job_id for job in evicted} | {
        directory.name: directory.job_id
        for directory in directories
        if directory.kind is not LooseKind.UNLISTED
    }


def is_searched(state: ClusterState, node: Node, report: NodeReport | None) -> bool:
    """Return whether ``state`` lists all loose files of a drained node.

    The node may have more until it reports a successful search during the current drain.
    """
    if report is None or report.incarnation != node.incarnation:
        return False
    search = report.condition.search if report.condition else None
    if search is None:  # older versions never report a search
        return state.level < Feature.LOOSE_FILES
    is_of_drain = search.drained_at == node.changed_at
    return is_of_drain and search.index <= state.index and not search.problem


def queued_commits(state: ClusterState) -> dict[str, str]:
    """Map each node that is still retrying a commit to one of the affected jobs.

    Replicating these files as loose files is no substitute: only the commit makes them part of the job.
    """
    jobs = (job for job in state.jobs.values() if job.unstored)
    return {commit.node: job.job_id for job in jobs for commit in job.unstored if commit.is_queued}


def missing_handovers(state: ClusterState, report: Callable[[str], NodeReport | None]) -> int:
    """Count what drained nodes must still do before they can leave without losing files.

    The count includes each unreplicated record of loose files, each node with a queued commit, and each idle node that
    has not searched its disks yet.
    """
    drained = {
        name: node for name, node in state.nodes.items() if node.drained and node.status not in GONE
    }
    if not drained:
        return 0
    committing = len(drained.keys() & queued_commits(state))
    idle = drained.keys() - state.nodes_in_use()
    unsearched = sum(not is_searched(state, drained[name], report(name)) for name in idle)
    return (
        committing
        + unsearched
        + sum(loose.node in drained for loose in only_copies(state).values())
    )


def is_handing_over(
    state: ClusterState, node: Node, report: NodeReport | None, own: Collection[LooseFiles]
) -> bool:
    """Return whether a drained node is still searching for or replicating files that only it has.

    ``own`` holds the node's ``only_copies``. Failed searches and failed copies do not count.
    """
    if not node.drained or node.status in GONE:
        return False
    search = report.condition.search if report and report.condition else None
    has_answered = is_searched(state, node, report) or bool(search and search.problem)
    return not has_answered or any(not loose.problem for loose in own)


def describe(records: Collection[LooseFiles]) -> str:
    """Return a human-readable summary of loose files, such as ``3 files, 1.2 GiB``."""
    directories = [loose.directory for loose in records]
    return files_and_size(
        sum(directory.file_count for directory in directories),
        sum(directory.size_bytes for directory in directories),
    )
