"""Finding the latest jobs in chains of resubmissions with one name. Clients and nodes share this logic."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Link(NamedTuple):
    """The properties of a job that determine its position in a chain of resubmissions."""

    job_id: str
    continues: str | None
    is_script: bool
    has_files: bool


def not_continued(newest_first: Iterable[Link]) -> set[str]:
    """Return the ids of the jobs that no later job continues.

    ``continues`` names the job that has the files, so it never names a script job without files. A job that continues
    such a script job has the same ``continues`` value as that job, which may be None.
    """
    last: set[str] = set()
    continued: set[str | None] = set()
    for job in newest_first:
        is_passed_over = job.is_script and not job.has_files and job.continues in continued
        if not is_passed_over:
            last.add(job.job_id)
        if job.is_script or job.continues:
            continued.add(job.continues)
    return last - continued
