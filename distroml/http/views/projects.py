"""The documents of projects: their settings, and what they use."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from msgspec import Struct
from msgspec.structs import asdict

from distroml.consensus.accounting.usage import Usage, spares_of, stored_bytes, usage_of
from distroml.model import ADMITTED, Job, JobStatus
from distroml.model.projects import Project


class UsageView(Struct, frozen=True, kw_only=True):
    """What counts against each limit of a quota, and how many jobs there are."""

    slots: int
    gpus: int
    running_jobs: int
    stored_bytes: int
    leftover_bytes: int
    """The part of them that deleted jobs have left."""
    queued_jobs: int
    paused_jobs: int
    jobs: int
    """Finished ones included."""


class ProjectView(Project, frozen=True, gc=False, kw_only=True):
    """A project with what it uses now."""

    usage: UsageView


class ProjectList(Struct, frozen=True):
    """The projects that the caller is a member of, by name."""

    projects: list[ProjectView]


def project_view(project: Project, jobs: Sequence[Job], leftover_bytes: int = 0) -> ProjectView:
    """The document of a project that has these jobs, and so much of forgotten ones."""
    admitted = (usage_of(job) + spares_of(job) for job in jobs if job.status in ADMITTED)
    counts = Counter(job.status for job in jobs)
    usage = UsageView(
        **asdict(sum(admitted, Usage())),
        stored_bytes=stored_bytes(jobs).total() + leftover_bytes,
        leftover_bytes=leftover_bytes,
        queued_jobs=counts[JobStatus.QUEUED],
        paused_jobs=counts[JobStatus.PAUSED],
        jobs=len(jobs),
    )
    return ProjectView(**asdict(project), usage=usage)
