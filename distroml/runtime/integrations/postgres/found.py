"""Query and result types of the archive, which can be imported without the PostgreSQL driver."""

from __future__ import annotations

from msgspec import Struct

from distroml.model import Job


class Search(Struct, frozen=True, kw_only=True):
    """A filter on archived runs. A field that is None matches every run."""

    projects: dict[str, str] | None
    """The uid of each project whose runs the caller may see, by name."""
    reference: str | None = None
    """The id of a job or its run."""
    project: str | None = None
    name: str | None = None
    """A pattern for the job's name, with * and ? as wildcards."""
    forgotten: bool | None = None
    submitted_before: int | None = None
    """An exclusive upper bound on the log index at which the job was submitted."""
    limit: int = 100


class ArchivedRun(Struct, frozen=True, kw_only=True):
    """The last archived state of a job, with its key in the database."""

    key: int
    job: Job
    project_uid: str
    forgotten_at: float | None
    step: int
    """The last step that has metrics."""


class Points(Struct, frozen=True):
    """A downsampled series of one archived metric."""

    steps: tuple[int, ...]
    values: tuple[float, ...]
    total: int
    """The number of points before downsampling."""
    times: tuple[float | None, ...] = ()
    """The Unix time of each point, or None where the reported time could not be stored."""
