"""Starts a new Raft log from a lost cluster's state, for ``--restore`` and ``--revive``.

The functions here do blocking I/O.
"""

from __future__ import annotations

import logging
import time
from datetime import UTC, datetime

from msgspec.structs import replace

from distroml.common.text.quantities import counted, first_of
from distroml.consensus.accounting.inventory import checkpoints_on_disks
from distroml.consensus.disaster_recovery.refounding import refound
from distroml.consensus.disaster_recovery.successor import leap_after, successor
from distroml.consensus.state import ClusterState, encode_state
from distroml.errors import DistroMLError
from distroml.model import Checkpoint, Job
from distroml.node.config.checked import NodeConfig
from distroml.node.disaster_recovery.backup_files import (
    owners_of_files,
    trees_on_disks,
)
from distroml.node.disaster_recovery.later_jobs import later_jobs, named_stores
from distroml.node.disaster_recovery.later_saves import later_checkpoints, later_script_saves
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.checkpoint.replicas.gathering import shard_files
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.opening import Stores

MAX_NAMED = 20

_log = logging.getLogger("distroml.node")


def create_cluster_from_state(
    config: NodeConfig,
    state: ClusterState,
    *,
    request: str,
    reason: str,
    as_of: float,
    term: int,
    timeline: int,
    revived: bool = False,
) -> None:
    """Create a new cluster from a lost cluster's ``state``, with this node as its only voter.

    Saves and jobs that reached the stores after that state are added to it. Nothing takes effect until the last step
    writes the new Raft log.

    Args:
        request: the flag that requested this, which is recorded so that a restart does not repeat it.
        reason: the human-readable description of the restore or revival.
        as_of: the Unix time at which ``state`` was current.
        term: the old log's Raft term.
        timeline: the old log's cluster timeline.
    """
    now, stores = time.time(), Stores(config.store_dir, config.stores)
    extra_stores = named_stores(config.settings.restore_stores, state, stores)
    unread: set[str] = set()
    checkpoints = later_checkpoints(state, stores, unread.add)
    saves = later_script_saves(state, stores, unread.add)
    if restore := state.unconfirmed_restore:
        restore = replace(restore, unread_stores=tuple(sorted(unread)))
        state = replace(state, unconfirmed_restore=restore)
    state = successor(
        state,
        request=request,
        reason=reason,
        at=now,
        as_of=as_of,
        checkpoints=checkpoints,
        saves=saves,
        later_jobs=later_jobs(state, stores, extra_stores),
    )
    refound(
        config.data_dir / "raft",
        cluster_id=config.settings.cluster_id,
        name=config.name,
        index=state.index,
        term=term + leap_after(now - as_of),
        state=encode_state(state),
        after_timeline=timeline,
        revived=revived,
    )
    _log.warning(
        "%s. This node is the only voter. Stop all other nodes, move 'raft' out of their data directories, and start "
        "them with --join: with their old logs, they may continue as a second cluster.",
        reason,
    )
    for line in (undone_since(as_of), *missing_file_warnings(config, state)):
        _log.warning("%s", line)


def warn_if_unconfirmed(state: ClusterState) -> None:
    """Remind the operator, at each start of a node, of a restore that awaits its confirmation."""
    if restore := state.unconfirmed_restore:
        _log.warning(
            "This cluster was restored from its backup of %s. Its jobs run, but it leaves the hosts of its pools alone, "
            "deletes nothing in shared stores, and writes to no webhook, tracker or database. Unless this is a drill, "
            "run 'distroml restore confirm'.",
            format_utc(restore.backup_at),
        )


def format_utc(at: float) -> str:
    """Format a Unix timestamp as a UTC date and time."""
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M:%S} UTC"


def undone_since(at: float) -> str:
    """Return the warning that explains what is lost by rolling the cluster back to time ``at``."""
    return (
        f"What the cluster did after {format_utc(at)} is undone: tokens that were revoked since then work again, later "
        "jobs and versions of datasets are unknown, and jobs that have ended since run and notify their webhooks again."
    )


def missing_file_warnings(config: NodeConfig, state: ClusterState) -> list[str]:
    """Return warnings about files in ``state`` that this node is missing, and who may have them."""
    store, blobs = FileStore(config.store_dir), BlobDirectory(config.store_dir / "blobs")
    jobs = [
        job.job_id if job.terminal else f"{job.job_id} ({job.status})"
        for job in owners_of_files(state)
        if not all(_has_checkpoint(store, checkpoint) for checkpoint in checkpoints_on_disks(job))
        or not all(_has_tree(blobs, name) for name in _only_on_disks(job))
    ]
    missing = [f"checkpoints, code or files of {first_of(jobs, MAX_NAMED)}"] if jobs else []
    if indexes := sum(not _has_tree(blobs, name) for name in roots.indexes_of(state)):
        missing.append(f"the index of {counted(indexes, 'dataset')}")
    others = first_of(sorted(state.nodes.keys() - {config.name}), MAX_NAMED)
    holders = (
        f"The only copies are on the disks of {others}" if others else "No other node had them"
    )
    return [f"This node is missing {what}. {holders}." for what in missing]


def _only_on_disks(job: Job) -> tuple[str, ...]:
    return roots.code_of(job) if roots.is_shared(job) else trees_on_disks(job)


def _has_checkpoint(store: FileStore, checkpoint: Checkpoint) -> bool:
    try:
        files = shard_files(checkpoint, read_manifest(store, checkpoint))
        return all(store.size(file.path) == file.size_bytes for file in files)
    except DistroMLError:
        return False


def _has_tree(blobs: BlobDirectory, name: str) -> bool:
    try:
        return not blobs.missing(blobs.read_tree(name).blobs)
    except DistroMLError:
        return False
