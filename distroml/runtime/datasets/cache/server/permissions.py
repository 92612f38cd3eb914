"""What a job may have from its node. Pure: all of it follows from the log, and nothing from what a process claims."""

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
    """The job for which a process of this user asks.

    Args:
        uids: by project; None where all workers run as the node's user, who alone can connect.
    """
    job = state.jobs.get(job_id)
    if job is None or job.terminal or (uids is not None and uids.get(job.project) != uid):
        raise PermissionDenied(f"This process belongs to no running job {job_id[:64]!r}.")
    return job


def version_of(state: ClusterState, job: Job, reference: str) -> DatasetVersion:
    """Raises ``NotFound`` for what the job's project does not have."""
    own = [one.dataset for one in job.datasets]
    if (task := state.dataset_tasks.get(job.job_id)) and task.order.source:
        own.append(task.order.source)
    for version in own:
        if version.reference == reference:
            return version
    meant = job.opened.get(reference, reference)
    return resolve(state.datasets, job.project, meant, job.submit_index)


def indexed_version_of(state: ClusterState, job: Job, reference: str) -> DatasetVersion:
    """The same, or one of its lineage: that may have been removed, and its index is kept."""
    earlier = (one for versions in job.lineage for one in versions if one.reference == reference)
    try:
        return version_of(state, job, reference)
    except NotFound:
        if (found := next(earlier, None)) is None:
            raise
        return found


def previous_of(state: ClusterState, job: Job) -> DatasetVersion:
    """The version that a registration builds on. It may have been removed since, and its index is kept."""
    task = state.dataset_tasks.get(job.job_id)
    if task is None or task.order.previous is None:
        raise PermissionDenied(f"Job '{job.job_id}' builds on no version of a dataset.")
    return task.order.previous


def place_of(state: ClusterState, job: Job, url: str, *, writes: bool) -> StoreUrl:
    """The place in a bucket that a job may open with the node's credentials."""
    wanted, task = parse_data_url(url, "url"), state.dataset_tasks.get(job.job_id)
    if (
        task is None
        or wanted.scheme == "file"  # for those, the job has the rights of its own user
        or not is_within(wanted, parse_data_url(task.order.url, "url"))
        or (writes and task.order.kind != "prepare")
    ):
        raise PermissionDenied(
            f"Job '{job.job_id}' may not {'write to' if writes else 'read'} {data_url(wanted)} through its node. "
            "Register the files with 'distroml dataset add', and read the dataset."
        )
    return wanted


def span_in(index: Index, file: str, offset: int, digest: bytes) -> Span:
    """The chunk, or the shared part of a file, that the index has at this place and with this hash."""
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
