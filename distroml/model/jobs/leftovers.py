"""Records of removed and evicted jobs and of their remaining files."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from msgspec import Struct

from distroml.model.jobs.job import Job

LEADER: Final = ""
"""The placeholder in ``Deletion.pending`` for the current leader, which cleans the shared stores."""


class Deletion(Struct, frozen=True, gc=False, kw_only=True):
    """A pending request to delete a removed job's files."""

    directories: tuple[str, ...]
    pending: tuple[str, ...]
    """The nodes that have yet to delete their copies."""
    index: int
    """The log index of the request."""
    trees: tuple[str, ...] = ()
    """The trees of a script's files. A node that was away learns from them which blobs to delete."""


class Leftover(Struct, frozen=True, gc=False, kw_only=True):
    """The record of a removed or evicted job.

    Its files count against its project's quota until their deletion is requested.
    """

    project: str
    name: str
    store: str
    size_bytes: int
    forgotten_at: float
    directories: tuple[str, ...]
    """The job's directories. For an imported or restored job only the listed ones, since others may belong to another
    cluster.
    """
    deletion: Deletion | None = None
    job: Job | None = None
    """An abridged copy of the job, which lists its checkpoints and its script's files.

    It is None if the job was removed below ``Feature.REMOVED_JOBS``, or was removed and has no files any more.
    Access is decided by ``project``, not by the project of this copy, which may have been removed.
    """
    evicted: bool = False
    """Whether the job was evicted rather than removed on request. It can then still be looked up and started from."""
    freed: bool = False
    """Whether the job's files were freed, so that no job can start from them."""
    record_bytes: int = 0
    """The size of this record in a Raft snapshot."""


class Dropped(Struct, frozen=True, gc=False, kw_only=True):
    """The totals of a project's leftovers whose records were dropped at their limit. No file was deleted with them."""

    jobs: int = 0
    size_bytes: int = 0
    last_at: float = 0.0


def jobs_with_files(leftovers: Mapping[str, Leftover]) -> list[Job]:
    """Return the removed and evicted jobs that list checkpoints or a script's files."""
    jobs = (leftover.job for leftover in leftovers.values())
    return [job for job in jobs if job and (job.checkpoints or job.folder)]


def keeps_code(job: Job) -> bool:
    """Return whether an evicted job retains its code, which a successor needs to distinguish saves from uploaded files."""
    return job.spec.code is not None and job.folder is not None and job.folder.size_bytes > 0
