"""API representations of projects, with their settings and usage."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Annotated

from msgspec import Meta, Struct
from msgspec.structs import asdict

from distroml.consensus.accounting.daily_use import DAY_S, UNUSED, with_use
from distroml.consensus.accounting.usage import Usage, spares_of, stored_bytes, usage_of
from distroml.model import ADMITTED, Job, JobStatus
from distroml.model.jobs.accounting.timesheets import DayOfUse
from distroml.model.projects import Project


class UsageView(Struct, frozen=True, kw_only=True):
    """A project's current usage of each resource in its quota, and its job counts."""

    slots: int
    gpus: int
    running_jobs: int
    stored_bytes: int
    leftover_bytes: int
    """The part of ``stored_bytes`` that belongs to deleted jobs."""
    queued_jobs: int
    paused_jobs: int
    jobs: int
    """The number of all jobs, including finished ones."""


class ProjectView(Project, frozen=True, gc=False, kw_only=True):
    """A project with its settings and current usage."""

    usage: UsageView


class ProjectList(Struct, frozen=True):
    """The projects that the caller is a member of, by name."""

    projects: list[ProjectView]


class DailyUsage(Struct, frozen=True, kw_only=True):
    """The slot time and GPU time of a project's ranks, with one value per day. Spare workers do not count."""

    project: str
    slot_seconds: list[int]
    gpu_seconds: list[int]


class UsageHistory(Struct, frozen=True, kw_only=True):
    """The usage of projects over time, including that of jobs which were removed."""

    days: Annotated[list[str], Meta(description="dates in UTC, oldest first; the last is today")]
    projects: list[DailyUsage]


def daily_usage(
    project: str, counted: Mapping[int, DayOfUse], admitted: Sequence[Job], days: range, now: float
) -> DailyUsage:
    """Return a project's slot time and GPU time on each of ``days``.

    Args:
        counted: the usage recorded so far, by day number.
        admitted: the jobs that hold resources now. Their usage since their last change is added.
    """
    for job in admitted:
        counted = with_use(counted, usage_of(job), max(job.changed_at, days[0] * DAY_S), now)
    used = [counted.get(day, UNUSED) for day in days]
    return DailyUsage(
        project=project,
        slot_seconds=[round(usage.slot_s) for usage in used],
        gpu_seconds=[round(usage.gpu_s) for usage in used],
    )


def project_view(
    project: Project, jobs: Sequence[Job], leftover_bytes: int, loose_bytes: int
) -> ProjectView:
    """Build a project's API representation, including its current usage.

    Args:
        leftover_bytes: the size of the files that the project's deleted jobs left in stores.
        loose_bytes: the size of the project's files on nodes that no checkpoint or commit covers.
    """
    admitted = (usage_of(job) + spares_of(job) for job in jobs if job.status in ADMITTED)
    counts = Counter(job.status for job in jobs)
    usage = UsageView(
        **asdict(sum(admitted, Usage())),
        stored_bytes=stored_bytes(jobs).total() + leftover_bytes + loose_bytes,
        leftover_bytes=leftover_bytes,
        queued_jobs=counts[JobStatus.QUEUED],
        paused_jobs=counts[JobStatus.PAUSED],
        jobs=len(jobs),
    )
    return ProjectView(**asdict(project), usage=usage)
