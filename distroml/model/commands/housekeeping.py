"""Commands that relabel jobs, purge finished jobs in bulk, and delete the files of removed jobs."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from distroml.model import Job
from distroml.model.commands.base import Command, Write
from distroml.model.jobs.selection import Selection
from distroml.spec.labels import LabelChange

PURGE_BATCH: Final = 200
"""The maximum number of jobs that one entry removes. Each node releases their histories in one event loop iteration."""


class LabelJob(Write, frozen=True, gc=False, kw_only=True):
    """Change a job's tags, notes or group.

    The command holds a delta, so concurrent changes do not overwrite each other.
    """

    job_id: str
    change: LabelChange


class PurgeJobs(Write, frozen=True, gc=False, kw_only=True):
    """Delete the first ``PURGE_BATCH`` finished jobs that match when the command is applied. The outcome lists them."""

    selection: Selection
    ended_before: float | None = None

    def removes(self, job: Job, needed: Container[str]) -> bool:
        """Return whether this purge removes ``job``. ``needed`` holds the ids of jobs that others depend on."""
        ended_at = job.finished_at or job.changed_at
        is_old = self.ended_before is None or ended_at <= self.ended_before
        return is_old and job.terminal and job.job_id not in needed and self.selection.matches(job)


class DeleteLeftovers(Write, frozen=True, gc=False, kw_only=True):
    """Request the deletion of the files that removed jobs of one project have left."""

    project: str
    job_ids: tuple[str, ...]
    """The ids of at most ``PURGE_BATCH`` removed jobs."""


class ConfirmDeletions(Command, frozen=True, gc=False, kw_only=True):
    """Record that a node has deleted the requested files of removed jobs."""

    node: str
    """The node's name, or ``leftovers.LEADER`` for the shared stores."""
    deleted: dict[str, int]
    """Map from job id to the log index of the completed ``Deletion``."""


HousekeepingCommand = LabelJob | PurgeJobs | DeleteLeftovers | ConfirmDeletions
