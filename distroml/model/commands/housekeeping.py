"""Keeping the list of jobs in order: labels are changed, ended jobs are removed many at a time, and their files after them."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from distroml.model import Job
from distroml.model.commands.base import Command, Write
from distroml.model.jobs.selection import Selection
from distroml.spec.labels import LabelChange

PURGE_BATCH: Final = 200
"""Jobs that one entry removes. Each node lets go of their histories within one turn of its event loop."""


class LabelJob(Write, frozen=True, gc=False, kw_only=True):
    """Change tags, notes or group. It holds the change and not its result, so that concurrent changes all count."""

    job_id: str
    change: LabelChange


class PurgeJobs(Write, frozen=True, gc=False, kw_only=True):
    """Delete the first ``PURGE_BATCH`` ended jobs that are selected when it is applied. Its outcome names them."""

    selection: Selection
    ended_before: float | None = None

    def removes(self, job: Job, needed: Container[str]) -> bool:
        """Whether the job is one of those that are meant, and not among the ids that other jobs need."""
        ended_at = job.finished_at or job.changed_at
        is_old = self.ended_before is None or ended_at <= self.ended_before
        return is_old and job.terminal and job.job_id not in needed and self.selection.matches(job)


class DeleteLeftovers(Write, frozen=True, gc=False, kw_only=True):
    """Have the files of deleted jobs of one project deleted."""

    project: str
    job_ids: tuple[str, ...]
    """At most ``PURGE_BATCH``."""


class ConfirmDeletions(Command, frozen=True, gc=False, kw_only=True):
    """A node has deleted what it was asked to of these leftovers."""

    node: str
    """Or ``leftovers.LEADER``."""
    deleted: dict[str, int]
    """By job, the index of the ``Deletion``."""


HousekeepingCommand = LabelJob | PurgeJobs | DeleteLeftovers | ConfirmDeletions
