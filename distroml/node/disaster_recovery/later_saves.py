"""Searches the stores for saves that active jobs made after the state being restored.

The lost cluster deleted old saves as it made new ones, so those listed in that state may be gone. The search is
blocking and read-only.
"""

from __future__ import annotations

import contextlib
import logging
import re
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import TypeVar

from msgspec.structs import replace

from distroml.common.decoders import decode_json
from distroml.consensus.state import ClusterState
from distroml.errors import UNDECODABLE, DistroMLError, InvalidTree, StoreError
from distroml.model import Checkpoint, FolderPart, Job, KeptFolder, trees
from distroml.model.backups import ScriptSave
from distroml.model.jobs.saved import KEPT_STATE
from distroml.model.trees import Tree
from distroml.node.disaster_recovery.save_records import PREFIX, SaveRecord, directory_of, record_of
from distroml.runtime.checkpoint.commit import metric_of
from distroml.runtime.checkpoint.format.manifest import checkpoints_directory
from distroml.runtime.checkpoint.inspection import cutoffs_of, survey
from distroml.runtime.checkpoint.reader import read_manifest
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.concurrently import for_each
from distroml.runtime.storage.stores.interface import CheckpointStore, MissingFile
from distroml.runtime.storage.stores.opening import Stores
from distroml.spec.store_urls import LOCAL

MAX_RECORD_BYTES = 32 * 1024**2
MAX_FAILURES = 3
"""The number of failed reads after which a store is skipped, since each may take a minute."""

OnUnread = Callable[[str], None]
"""A callback that receives the URL of a store that could not be searched."""

_TREE_START = trees.encode(Tree()).removesuffix(b"]}")
_T = TypeVar("_T")
_log = logging.getLogger("distroml.node")


def later_checkpoints(
    state: ClusterState, stores: Stores, on_unread: OnUnread | None = None
) -> dict[str, tuple[Checkpoint, ...]]:
    """Return updated checkpoint lists for adapter jobs that saved or rolled back after ``state``."""
    jobs = [job for job in _may_have_saved(state) if job.spec.script is None]
    later = _search(jobs, partial(_checkpoints, stores=stores), on_unread)
    for job_id, checkpoints in later.items():
        step = checkpoints[-1].step if checkpoints else 0
        _log.info("job %s resumes from step %d, as its store has it", job_id, step)
    return later


def later_script_saves(
    state: ClusterState, stores: Stores, on_unread: OnUnread | None = None
) -> dict[str, ScriptSave]:
    """Find the newest complete saves that scripts made in shared stores after ``state``, by job."""
    jobs = [job for job in _may_have_saved(state) if job.spec.script and roots.is_shared(job)]
    later = _search(jobs, partial(_script_save, state=state, stores=stores), on_unread)
    for job_id in later:
        _log.info("job %s resumes from a later save, as its store has it", job_id)
    return later


def with_stored_files(jobs: Sequence[Job], state: ClusterState, stores: Stores) -> list[Job]:
    """Attach stored checkpoints and the newest script save to jobs that are unknown to ``state``.

    Jobs that have neither are omitted.
    """

    def find(job: Job) -> Job | None:
        save, checkpoints = _script_save(job, state, stores), _checkpoints(job, stores) or ()
        if save is None and not checkpoints:
            _log.warning("job %s has no complete save in its store, and is not listed", job.job_id)
            return None
        return replace(job, folder=save.folder if save else None, checkpoints=checkpoints)

    return sorted(_search(jobs, find).values(), key=lambda job: job.submit_index)


def _may_have_saved(state: ClusterState) -> list[Job]:
    # A job that waits for another starts from scratch, since that job runs again and may produce different files.
    return [
        job
        for job in state.active_jobs()
        if job.generation or (roots.is_shared(job) and not job.awaits)
    ]


def _search(
    jobs: Sequence[Job], find: Callable[[Job], _T | None], on_unread: OnUnread | None = None
) -> dict[str, _T]:
    """Run ``find`` on all jobs concurrently, and return the results other than None by job id."""
    results: dict[str, _T] = {}
    failed: list[str] = []

    def attempt(job: Job) -> None:
        url = job.spec.checkpointing.store
        if failed.count(url) >= MAX_FAILURES:
            return
        try:
            if (saved := find(job)) is not None:
                results[job.job_id] = saved
        except (DistroMLError, OSError) as error:
            failed.append(url)
            if on_unread is not None:
                on_unread(url)
            _log.warning(
                "%s cannot be read, so what jobs such as %s saved later is not found, and their earlier saves "
                "may be deleted by now: %s",
                url,
                job.job_id,
                error,
            )

    for_each(attempt, jobs)
    return results


def _checkpoints(job: Job, stores: Stores) -> tuple[Checkpoint, ...] | None:
    """Return an adapter job's checkpoint list, updated from its store.

    Return None if the store shows neither newer checkpoints nor a rollback.
    """
    name, metric = job.spec.checkpointing.store, job.spec.checkpointing.best_metric
    store, below = stores.of(name), checkpoints_directory(job.job_id, job.run_id)
    complete = survey(store, name, thorough=False, stopped=lambda: False, below=below).found
    stored_directories = {entry.checkpoint.directory for entry in complete}
    try:
        cutoffs = cutoffs_of(store, below)
    except ValueError as error:
        raise StoreError(f"{below}: {error}.") from None
    valid = [
        checkpoint
        for checkpoint in job.checkpoints
        if not any(cut.covers(checkpoint) for cut in cutoffs)
    ]
    passed = -1 if cutoffs or job.health.cutoffs else job.committed_step
    newest = max((checkpoint.step for checkpoint in valid), default=passed)
    later = [
        replace(
            checkpoint,
            committed_at=time.time(),
            metric=metric_of(read_manifest(store, checkpoint), metric),
        )
        for checkpoint in (entry.checkpoint for entry in complete)
        if checkpoint.step > newest and not job.is_rolled_back(checkpoint.generation)
    ]
    # In the "local" store, other nodes may have checkpoints that are missing here.
    retained = [
        checkpoint
        for checkpoint in valid
        if name == LOCAL or checkpoint.directory in stored_directories
    ]
    return (*retained, *later) if later or len(valid) < len(job.checkpoints) else None


def _script_save(job: Job, state: ClusterState, stores: Stores) -> ScriptSave | None:
    """Return a script job's newest complete save if it is newer than the one in ``state``."""
    store, own = stores.of(job.spec.checkpointing.store), record_of(state, job)
    recorded = list(_records(store, directory_of(job)))
    # List blobs after reading the records, because during a test restore the original cluster keeps saving.
    paths = store.list(directory_of(job))
    blobs = {name: path for path in paths if trees.is_name(name := path.rpartition("/")[2])}
    known = job.folder.index if job.folder else -1
    records = _without_drills([*recorded, *filter(None, [own])])
    saves = sorted((record.save for record in records), key=lambda save: -save.folder.index)
    complete_saves = (
        _whole_save(store, blobs, save) for save in saves if save.folder.index >= known
    )
    best = next(filter(None, complete_saves), None)
    if best is None or not any(record.confirmed for record in recorded):
        nodes = {path.split("/")[-2] for path in blobs.values()}
        resumed = replace(job, folder=best.folder) if best else job
        if unrecorded := _unrecorded_save(resumed, store, blobs, nodes):
            return unrecorded
    return best if best and best.folder.index > known else None


def _whole_save(
    store: CheckpointStore, blobs: Mapping[str, str], save: ScriptSave
) -> ScriptSave | None:
    """Return ``save`` if the store has all files needed to restart from it, else None.

    Trees of displaced files and of kept states that are no longer complete are dropped from the result.
    """
    if not all(_whole_tree(store, blobs, name) for name in save.folder.working_trees):
        return None
    set_aside = tuple(
        displaced
        for displaced in save.folder.set_aside
        if _whole_tree(store, blobs, displaced.tree)
    )
    states = tuple(part for part in save.folder.states if _whole_tree(store, blobs, part.tree))
    return replace(save, folder=replace(save.folder, set_aside=set_aside, states=states))


def _records(store: CheckpointStore, directory: str) -> Iterator[SaveRecord]:
    for path in store.list(directory):
        if path.startswith(f"{directory}/{PREFIX}"):
            data = store.read(path, 0, min(store.size(path), MAX_RECORD_BYTES))
            try:
                yield decode_json(data, type=SaveRecord)
            except UNDECODABLE as error:
                _log.warning("%s is damaged, and is ignored: %s", path, error)


def _without_drills(records: Sequence[SaveRecord]) -> list[SaveRecord]:
    """Drop the save records that were written by a test restore (a drill) while the original cluster still ran.

    An unconfirmed restore counts as a drill if an older cluster saved after that restore.
    """
    return [
        record
        for record in records
        if record.confirmed
        or not any(
            other.founded_at < record.founded_at < (other.save.folder.committed_at or 0.0)
            for other in records
        )
    ]


def _unrecorded_save(
    job: Job, store: CheckpointStore, blobs: Mapping[str, str], nodes: set[str]
) -> ScriptSave | None:
    """Reconstruct a save from the complete tree that has the newest file, or return None.

    This is the fallback when there is no usable ``SaveRecord``. Earlier releases wrote none.

    Each tree is one node's whole working directory between two saves. Which trees of several nodes belong together
    is known only from a record.
    """
    generation, known = job.generation, job.folder or KeptFolder()
    if generation is None or not blobs:
        return None
    nodes = nodes | {member.node for member in generation.members}
    if job.spec.resources.workers > 1 and len(nodes) > 1:
        _log.warning(
            "job %s ran on several nodes, and its store has no usable record of a later save",
            job.job_id,
        )
        return None
    owners = "|".join(map(re.escape, [*nodes, "all"]))
    no_save = re.compile(rf"(\d+/({owners})|{re.escape(KEPT_STATE)})/")
    complete_trees = dict(
        zip(blobs, for_each(partial(_whole_tree, store, blobs), list(blobs)), strict=True)
    )
    saves = {
        name: tree
        for name, tree in complete_trees.items()
        if tree and not all(no_save.match(entry.path) for entry in tree.entries)
    }
    newest = max(
        saves,
        key=lambda name: sorted((entry.modified_ns for entry in saves[name].entries), reverse=True),
        default=None,
    )
    if newest is None or (
        newest in known.trees and all(map(complete_trees.get, known.working_trees))
    ):
        return None
    if newest in known.trees and newest not in {part.tree for part in known.parts}:
        return None  # older than the state's save, which the backup or a node may still have
    part = FolderPart(
        node=blobs[newest].split("/")[-2],
        node_rank=0,
        sequence=1,
        tree=newest,
        logs=known.parts[0].logs if known.parts else (),
        size_bytes=sum(saves[newest].blobs.values()),
    )
    folder = replace(known, since=generation.number, base="", node_count=1, parts=(part,))
    return ScriptSave(folder=folder, generation=generation, arithmetic=job.arithmetic)


def _whole_tree(store: CheckpointStore, blobs: Mapping[str, str], name: str) -> Tree | None:
    """Return the tree in blob ``name``, or None unless it is intact and all its files are stored.

    ``blobs`` maps blob names to their paths in the store.
    """
    with contextlib.suppress(MissingFile, InvalidTree):
        size_bytes = store.size(blobs[name]) if name in blobs else 0
        fits = len(_TREE_START) < size_bytes <= trees.MAX_TREE_BYTES
        if fits and store.read(blobs[name], 0, len(_TREE_START)) == _TREE_START:
            tree = trees.decode(data := store.read(blobs[name]))
            if trees.name_of(data) == name and tree.blobs.keys() <= blobs.keys():
                return tree
    return None
