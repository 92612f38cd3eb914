"""Authorization of a job's dataset requests, based on the replicated state and never on the caller's claims."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Mapping
from typing import TYPE_CHECKING

from distroml.consensus.state import ClusterState
from distroml.errors import InvalidDataset, NotFound, PermissionDenied
from distroml.model import Job
from distroml.model.datasets.dataset import DatasetVersion, resolve
from distroml.spec.store_urls import StoreUrl, data_url, is_within, parse_data_url

if TYPE_CHECKING:
    from distroml.runtime.datasets.index import Index, Span


def job_of(state: ClusterState, job_id: str, uid: int, uids: Mapping[str, int] | None) -> Job:
    """Return the active job ``job_id``, or raise ``PermissionDenied`` if Unix user ``uid`` may not act for it.

    Args:
        uids: the Unix user id of each project, or None if all workers run as the node's user, who alone can connect.
    """
    job = state.jobs.get(job_id)
    if job is None or job.terminal or (uids is not None and uids.get(job.project) != uid):
        raise PermissionDenied(f"This process belongs to no running job {job_id[:64]!r}.")
    return job


def version_of(state: ClusterState, job: Job, reference: str) -> DatasetVersion:
    """Resolve a dataset reference for a job. Raise ``NotFound`` if the job's project has no such version."""
    own = [pin.dataset for pin in job.datasets]
    if (task := state.dataset_tasks.get(job.job_id)) and task.order.source:
        own.append(task.order.source)
    for version in own:
        if version.reference == reference:
            return version
    pinned_reference = job.opened.get(reference, reference)
    return resolve(state.datasets, job.project, pinned_reference, job.submit_index)


def indexed_version_of(state: ClusterState, job: Job, reference: str) -> DatasetVersion:
    """Resolve a reference to a version whose index the job may read.

    Unlike ``version_of``, this also finds removed versions in the job's lineage, whose indexes are retained.
    """
    earlier = (
        version
        for versions in job.lineage
        for version in versions
        if version.reference == reference
    )
    try:
        return version_of(state, job, reference)
    except NotFound:
        if (ancestor := next(earlier, None)) is None:
            raise
        return ancestor


def previous_of(state: ClusterState, job: Job) -> DatasetVersion:
    """Return the version that a registration job builds on. Its index is retained even if the version was removed."""
    task = state.dataset_tasks.get(job.job_id)
    if task is None or task.order.previous is None:
        raise PermissionDenied(f"Job '{job.job_id}' builds on no version of a dataset.")
    return task.order.previous


def authorized_location(state: ClusterState, job: Job, url: str, *, writes: bool) -> StoreUrl:
    """Parse a bucket URL, raising ``PermissionDenied`` unless the job may access it with the node's credentials."""
    location, task = parse_data_url(url, "url"), state.dataset_tasks.get(job.job_id)
    if (
        task is None
        or location.scheme == "file"  # a job opens local files with its own user's permissions
        or not is_within(location, parse_data_url(task.order.url, "url"))
        or (writes and task.order.kind != "prepare")
    ):
        raise PermissionDenied(
            f"Job '{job.job_id}' may not {'write to' if writes else 'read'} {data_url(location)} through its node. "
            "Register the files with 'distroml dataset add', and read the dataset."
        )
    return location


def span_in(index: Index, file: str, offset: int, digest: bytes) -> Span:
    """Look up the chunk or shared file section with this location and hash, or raise ``InvalidDataset``."""
    number = bisect_left(index.names, file)
    if index.names[number : number + 1] == [file]:
        shared = index.shared_span(number)
        if shared is not None and (shared.offset, shared.hash) == (offset, digest):
            return shared
        files, offsets = index.chunks["file"], index.chunks["offset"]
        chunks = range(len(files))
        first = bisect_left(chunks, (number, offset), key=lambda at: (files[at], offsets[at]))
        for chunk in chunks[first:]:
            if (files[chunk], offsets[chunk]) != (number, offset):
                break
            if (span := index.span(chunk)).hash == digest:
                return span
    raise InvalidDataset(f"The dataset has no such chunk at byte {offset} of {file[:200]!r}.")
