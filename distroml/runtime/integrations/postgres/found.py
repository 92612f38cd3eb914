"""Queries of the archive, and their results. This needs no driver."""

from __future__ import annotations

from msgspec import Struct

from distroml.model import Job


class Search(Struct, frozen=True, kw_only=True):
    """Conditions that a run has to meet; None: any."""

    projects: dict[str, str] | None
    """The uid of each project whose runs the caller may see, by name."""
    reference: str | None = None
    """The id of a job or its run."""
    project: str | None = None
    name: str | None = None
    """With * and ? as wildcards."""
    forgotten: bool | None = None
    submitted_before: int | None = None
    """A log index."""
    limit: int = 100


class ArchivedRun(Struct, frozen=True, kw_only=True):
    """A job as the cluster last had it."""

    key: int
    job: Job
    project_uid: str
    forgotten_at: float | None
    step: int
    """The last one with metrics."""


class Points(Struct, frozen=True):
    """One metric over steps, thinned."""

    steps: tuple[int, ...]
    values: tuple[float, ...]
    total: int
    """Before thinning."""
    times: tuple[float | None, ...] = ()
    """Of each point, in Unix seconds; None for one that the database had no place for."""
