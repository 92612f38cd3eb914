"""What restoring and reviving share: a state of the lost cluster becomes the beginning of this node's log. Blocking."""

from __future__ import annotations

import logging
import time
from datetime import UTC, datetime

from msgspec.structs import replace

from distroml.common.text.quantities import counted, first_of
from distroml.consensus.disaster_recovery.refounding import refound
from distroml.consensus.disaster_recovery.successor import leap_after, successor
from distroml.consensus.state import ClusterState, encode_state
from distroml.errors import DistroMLError, StoreError
from distroml.model import Checkpoint, Job
from distroml.node.config.checked import NodeConfig
from distroml.node.disaster_recovery.backup_files import checkpoints_on_disks, trees_on_disks
from distroml.runtime.checkpoint.commit import metric_of
from distroml.runtime.checkpoint.format.manifest import checkpoints_directory
from distroml.runtime.checkpoint.inspection import cutoffs_of, survey
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.checkpoint.replicas.gathering import shard_files
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.local.directory import BlobDirectory
from distroml.runtime.storage.stores.file import FileStore
from distroml.runtime.storage.stores.opening import Stores
from distroml.spec.store_urls import LOCAL

MAX_NAMED = 20

_log = logging.getLogger("distroml.node")


def found(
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
    """Takes effect with its last step, or not at all. The arguments are those of ``successor``, and of the state's log."""
    now = time.time()
    state = successor(
        state,
        request=request,
        reason=reason,
        at=now,
        as_of=as_of,
        checkpoints=later_checkpoints(state, Stores(config.store_dir, config.stores)),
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
    for line in (undone_since(as_of), *not_here(config, state)):
        _log.warning("%s", line)


def shown(at: float) -> str:
    return f"{datetime.fromtimestamp(at, UTC):%Y-%m-%d %H:%M:%S} UTC"


def undone_since(at: float) -> str:
    return (
        f"What the cluster did after {shown(at)} is undone: tokens that were revoked since then work again, later "
        "jobs and versions of datasets are unknown, and jobs that have ended since run and notify their webhooks again."
    )


def not_here(config: NodeConfig, state: ClusterState) -> list[str]:
    """For people: the files that the state names and this node lacks, and who may have them."""
    store, blobs = FileStore(config.store_dir), BlobDirectory(config.store_dir / "blobs")
    jobs = [
        job.job_id if job.terminal else f"{job.job_id} ({job.status})"
        for job in sorted(state.jobs.values(), key=lambda job: job.terminal)
        if not all(_has_checkpoint(store, one) for one in checkpoints_on_disks(job))
        or not all(_has_tree(blobs, name) for name in trees_on_disks(job))
    ]
    lacking = [f"checkpoints, code or files of {first_of(jobs, MAX_NAMED)}"] if jobs else []
    if indexes := sum(not _has_tree(blobs, name) for name in roots.indexes_of(state)):
        lacking.append(f"the index of {counted(indexes, 'dataset')}")
    others = first_of(sorted(state.nodes.keys() - {config.name}), MAX_NAMED)
    holders = (
        f"The only copies are on the disks of {others}" if others else "No other node had them"
    )
    return [f"This node is missing {what}. {holders}." for what in lacking]


def later_checkpoints(state: ClusterState, stores: Stores) -> dict[str, tuple[Checkpoint, ...]]:
    """The checkpoints of the active jobs that saved after ``state``. The lost cluster has deleted earlier ones in turn."""
    later, failed = {}, set()
    for job in state.active_jobs():
        name = job.spec.checkpointing.store
        if job.generation is None or job.spec.script is not None or name in failed:
            continue
        try:
            if (checkpoints := _as_stored(job, stores)) is not None:
                later[job.job_id] = checkpoints
                step = checkpoints[-1].step if checkpoints else 0
                _log.info("job %s resumes from step %d, as its store has it", job.job_id, step)
        except (DistroMLError, OSError) as error:
            failed.add(name)
            _log.warning(
                "%s cannot be read, so its jobs resume without checkpoints that they saved later, and the earlier ones "
                "may be deleted by now: %s",
                name,
                error,
            )
    return later


def _as_stored(job: Job, stores: Stores) -> tuple[Checkpoint, ...] | None:
    """None if it has neither saved anything later nor been rolled back."""
    name, metric = job.spec.checkpointing.store, job.spec.checkpointing.best_metric
    store, below = stores.of(name), checkpoints_directory(job.job_id, job.run_id)
    whole = survey(store, name, thorough=False, stopped=lambda: False, below=below).found
    there = {one.checkpoint.directory for one in whole}
    try:
        cutoffs = cutoffs_of(store, below)
    except ValueError as error:
        raise StoreError(f"{below}: {error}.") from None
    sound = [one for one in job.checkpoints if not any(cut.covers(one) for cut in cutoffs)]
    passed = -1 if cutoffs or job.health.cutoffs else job.committed_step
    newest = max((one.step for one in sound), default=passed)
    later = [
        replace(one, committed_at=time.time(), metric=metric_of(read_manifest(store, one), metric))
        for one in (each.checkpoint for each in whole)
        if one.step > newest and not job.is_rolled_back(one.generation)
    ]
    # In the store "local", other nodes may have what this one lacks.
    kept = [one for one in sound if name == LOCAL or one.directory in there]
    return (*kept, *later) if later or len(sound) < len(job.checkpoints) else None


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
