"""Which of several jobs with one name are continued by none of the others; clients and nodes decide that alike."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Link(NamedTuple):
    job_id: str
    continues: str | None
    is_script: bool
    has_files: bool


def not_continued(newest_first: Iterable[Link]) -> set[str]:
    """The ids of the jobs that no later one continues.

    ``continues`` names the job that has the files, so it never names a script without any: the job that continues one
    has the same ``continues`` as that script, which may be None.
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
