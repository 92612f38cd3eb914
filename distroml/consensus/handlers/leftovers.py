"""Keeps a record of each removed or evicted job, so that its files have an owner until somebody frees them."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Collection, Container, Iterable
from typing import Final

import msgspec
from msgspec.structs import replace

from distroml.consensus.accounting.shares import over_fair_share
from distroml.consensus.audit import REMOVED
from distroml.consensus.state import ClusterState
from distroml.model import GONE, Job, levels
from distroml.model.jobs.leftovers import LEADER, Deletion, Dropped, Leftover, keeps_code
from distroml.model.jobs.saved import UnstoredKind
from distroml.model.levels import Feature
from distroml.spec import JobSpec
from distroml.spec.store_urls import LOCAL

MAX_LEFTOVERS: Final = 20_000
"""The limit on records with files. Records without files are counted separately, to the same limit."""
MAX_BYTES_WITH_FILES: Final = 96 * 1024**2
MAX_BYTES_WITHOUT_FILES: Final = 48 * 1024**2
"""The limits on the encoded size of both types of records, so that a Raft snapshot always fits."""

_EVICTED: Final = "evicted at the cluster's limit of jobs, so its logs and metric curves are gone"


def with_leftovers_of(
    state: ClusterState, jobs: Iterable[Job], at: float, *, evicted: bool, needed: Container[str]
) -> tuple[ClusterState, dict[str, Leftover]]:
    """Add leftover records for jobs that are being removed or evicted.

    Returns the new state and the records that were dropped to make room.

    Args:
        needed: the ids of jobs from which others start. Their records are never dropped.
    """
    if state.level < Feature.LEFTOVERS:
        return state, {}
    new = {job.job_id: leftover for job in jobs if (leftover := _leftover(state, job, at, evicted))}
    if not new:
        return state, {}
    state = replace(state, leftovers=state.leftovers | new)
    if state.level < Feature.REMOVED_JOBS:
        return without_leftovers(state, _smallest_beyond_limit(state)), {}
    dropped = _beyond_limits(state, new, needed)
    return _with_totals(without_leftovers(state, dropped), dropped.values(), at), dropped


def _leftover(state: ClusterState, job: Job, at: float, evicted: bool) -> Leftover | None:
    store, lists_files = job.spec.checkpointing.store, state.level >= Feature.REMOVED_JOBS
    checkpoints = [checkpoint for checkpoint in job.checkpoints if checkpoint.store == store]
    listed = [checkpoint.directory for checkpoint in checkpoints]
    size_bytes = sum(checkpoint.size_bytes for checkpoint in checkpoints)
    if job.folder is not None and (store != LOCAL or lists_files):
        size_bytes += job.folder.size_bytes
        listed.append(f"{job.job_id}/{job.run_id}/files")
        if store == LOCAL:
            listed.append(f"{job.job_id}/{job.run_id}/set-aside")
    leftover = Leftover(
        project=job.project,
        name=job.name,
        store=store,
        size_bytes=size_bytes,
        forgotten_at=at,
        directories=tuple(listed) if job.imported or job.restored else (job.job_id,),
        # Checkpoints that were removed by request no longer count, and may not have been deleted yet.
        deletion=deletion_of(state, store, job.removed) if job.removed else None,
    )
    if lists_files:
        copy = _abridged(job) if evicted else _only_files(job) if size_bytes else None
        leftover = _measured(state, replace(leftover, job=copy, evicted=evicted))
    return None if is_empty(leftover) else leftover


def _abridged(job: Job) -> Job:
    """Reduce an evicted job to its specification, its result, its files and its last failure."""
    return replace(
        job,
        reason=f"{job.reason}; {_EVICTED}",
        generation=job.generation and replace(job.generation, owners=(), homes=(), locations={}),
        outgoing=None,
        incidents=job.incidents[-1:],
        timeline=None,
        # Nodes do not retry commits for an evicted job.
        unstored=tuple(
            replace(note, kind=UnstoredKind.LOST) if note.is_queued else note
            for note in job.unstored
        ),
        removed=(),
        code_bytes=job.code_bytes if keeps_code(job) else 0,
    )


def _only_files(job: Job) -> Job:
    """Reduce a removed job to the fields that locate its files, dropping command, variables and notes."""
    return Job(
        job_id=job.job_id,
        run_id=job.run_id,
        spec=JobSpec(name=job.name, project=job.project, checkpointing=job.spec.checkpointing),
        status=job.status,
        reason="",
        created_at=job.created_at,
        changed_at=job.changed_at,
        submit_index=job.submit_index,
        change_index=job.change_index,
        checkpoints=job.checkpoints,
        folder=job.folder,
        imported=job.imported,
        restored=job.restored,
    )


def _measured(state: ClusterState, leftover: Leftover) -> Leftover:
    return replace(
        leftover, record_bytes=len(msgspec.msgpack.encode(levels.as_of(state.level, leftover)))
    )


def is_empty(leftover: Leftover) -> bool:
    """Return whether a record can be dropped: it has no files, no pending deletion and no result."""
    return not (leftover.size_bytes or leftover.deletion or leftover.evicted)


def freed(state: ClusterState, leftover: Leftover) -> Leftover:
    """Return the record with all its files scheduled for deletion. An evicted job retains its result."""
    earlier, job = leftover.deletion, leftover.job
    requested = earlier.directories if earlier else ()
    trees = job.folder.trees if job and job.folder else earlier.trees if earlier else ()
    deletion = deletion_of(state, leftover.store, sorted({*requested, *leftover.directories}))
    leftover = replace(leftover, size_bytes=0, deletion=replace(deletion, trees=trees))
    if job is None:
        return leftover
    rest = replace(job, checkpoints=(), folder=None, code_bytes=0) if leftover.evicted else None
    return _measured(state, replace(leftover, job=rest, freed=True))


def with_evicted_removed(state: ClusterState, job_ids: Iterable[str]) -> ClusterState:
    """Turn these evicted jobs into removed ones, of which only the files are still known."""
    leftovers = state.leftovers.copy()
    for job_id in job_ids:
        leftover = leftovers[job_id]
        rest = _only_files(leftover.job) if leftover.job and leftover.size_bytes else None
        leftovers[job_id] = _measured(state, replace(leftover, job=rest, evicted=False))
        if is_empty(leftovers[job_id]):
            del leftovers[job_id]
    return replace(state, leftovers=leftovers)


def without_leftovers(state: ClusterState, job_ids: Iterable[str]) -> ClusterState:
    """Return the state without the records of these jobs."""
    leftovers = state.leftovers.copy()
    for job_id in job_ids:
        del leftovers[job_id]
    return replace(state, leftovers=leftovers)


def deletion_of(state: ClusterState, store: str, directories: Collection[str]) -> Deletion:
    """Create a pending deletion of directories in a store.

    Every node must confirm it for the ``local`` store, and only the leader for any other.
    """
    pending = tuple(state.nodes) if store == LOCAL else (LEADER,)
    return Deletion(directories=tuple(directories), pending=pending, index=state.index)


def is_being_deleted(state: ClusterState, leftover: Leftover) -> bool:
    """Return whether an available node has yet to delete some of a leftover's files.

    Unavailable nodes are ignored; they delete their copies if they return.
    """
    return leftover.deletion is not None and any(
        name == LEADER or (name in state.nodes and state.nodes[name].status not in GONE)
        for name in leftover.deletion.pending
    )


def disowned(state: ClusterState, project: str) -> ClusterState:
    """Make the leftovers of a removed project visible only to cluster administrators."""
    own = [key for key, leftover in state.leftovers.items() if leftover.project == project]
    state = with_evicted_removed(state, [key for key in own if state.leftovers[key].evicted])
    moved = {
        key: replace(leftover, project=REMOVED)
        for key in own
        if (leftover := state.leftovers.get(key))
    }
    totals = {name: total for name, total in state.dropped_leftovers.items() if name != project}
    return replace(state, leftovers=state.leftovers | moved, dropped_leftovers=totals)


# --- limits ------------------------------------------------------------------------------------------------------


def share_of_limit(state: ClusterState) -> float:
    """Return the fraction of the count or size limit that leftover records with files use."""
    sizes = [leftover.record_bytes for leftover in state.leftovers.values() if leftover.size_bytes]
    return max(len(sizes) / MAX_LEFTOVERS, sum(sizes) / MAX_BYTES_WITH_FILES)


def _beyond_limits(
    state: ClusterState, new: Container[str], needed: Container[str]
) -> dict[str, Leftover]:
    """Choose the leftover records to drop from projects that exceed their fair share.

    Records with the smallest files are dropped first, then those of jobs that never started, then the oldest. The ids
    in ``new`` and records with a deletion in progress come last, and the ids in ``needed`` are never dropped.
    """
    records = state.leftovers

    def worth(key: str) -> tuple[bool, bool, int, bool]:
        leftover = records[key]
        has_run = leftover.job is not None and leftover.job.started_at is not None
        return (
            bool(leftover.deletion) and is_being_deleted(state, leftover),
            key in new,
            leftover.size_bytes,
            has_run,
        )

    def beyond(limit: int, weights: dict[str, int]) -> dict[str, Leftover]:
        if sum(weights.values()) <= limit:
            return {}
        by_project: defaultdict[str, int] = defaultdict(int)
        for key, weight in weights.items():
            by_project[records[key].project] += weight
        order = (key for key in sorted(weights, key=worth) if key not in needed)
        entries = ((key, records[key].project, weights[key]) for key in order)
        # Make room for several batches of evictions, so that few of them have to sort.
        room = limit - limit // 25
        return {key: records[key] for key in over_fair_share(by_project, room, entries)}

    dropped: dict[str, Leftover] = {}
    for has_files, max_bytes in ((True, MAX_BYTES_WITH_FILES), (False, MAX_BYTES_WITHOUT_FILES)):
        keys = [key for key, leftover in records.items() if (leftover.size_bytes > 0) is has_files]
        dropped |= beyond(MAX_LEFTOVERS, dict.fromkeys(keys, 1))
        dropped |= beyond(
            max_bytes, {key: records[key].record_bytes for key in keys if key not in dropped}
        )
    return dropped


def _smallest_beyond_limit(state: ClusterState) -> Iterable[str]:
    """Choose the records to drop below ``Feature.REMOVED_JOBS``."""
    if len(state.leftovers) <= MAX_LEFTOVERS:
        return ()
    order = sorted(
        state.leftovers.items(),
        key=lambda item: (is_being_deleted(state, item[1]), item[1].size_bytes),
    )
    counts = Counter(leftover.project for leftover in state.leftovers.values())
    return over_fair_share(
        counts, MAX_LEFTOVERS, ((key, leftover.project, 1) for key, leftover in order)
    )


def _with_totals(state: ClusterState, dropped: Iterable[Leftover], at: float) -> ClusterState:
    totals = state.dropped_leftovers.copy()
    for leftover in dropped:
        before = totals.get(leftover.project, Dropped())
        totals[leftover.project] = Dropped(
            jobs=before.jobs + 1, size_bytes=before.size_bytes + leftover.size_bytes, last_at=at
        )
    return replace(state, dropped_leftovers=totals)
