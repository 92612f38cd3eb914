"""Projects: the teams that share a cluster, and how much of it each may use."""

from __future__ import annotations

from typing import Final

from msgspec import Struct

DEFAULT_PROJECT: Final = "default"
"""Always exists, and has the jobs that name no other."""


class Quota(Struct, frozen=True, gc=False, kw_only=True):
    """The most that all jobs of a project may use together; None: no limit."""

    slots: int | None = None
    gpus: int | None = None
    running_jobs: int | None = None
    stored_bytes: int | None = None


class Project(Struct, frozen=True, gc=False, kw_only=True):
    """A tenant. Its members are the callers that have a role in it."""

    name: str
    quota: Quota = Quota()
    worker_memory_bytes: int | None = None
    """The most memory that one of its workers may use, with all that it starts."""
    worker_cpus: float | None = None
    """The same for processor time, in processors."""
