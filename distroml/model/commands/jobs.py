"""What clients ask of jobs."""

from __future__ import annotations

from distroml.model.commands.base import Write
from distroml.model.datasets.dataset import Pin
from distroml.spec import JobSpec


class SubmitJob(Write, frozen=True, gc=False, kw_only=True):
    """Queue a new job. The ids are chosen by the node that took the request."""

    job_id: str
    run_id: str
    spec: JobSpec
    code_bytes: int = 0
    """Size of ``spec.code``, which counts against the project's quota."""
    traceparent: str = ""
    """The span of the request, if it is traced."""
    datasets: tuple[Pin, ...] = ()
    """What ``spec.dataset`` meant at the proposer, which chooses the lanes: the log must not depend on how that is done."""


class CancelJob(Write, frozen=True, gc=False, kw_only=True):
    """End an active job now."""

    job_id: str
    reason: str
    if_active: bool = False
    """If the job has already ended otherwise, leave it and succeed instead of conflicting; the key
    records that outcome."""


class StopJob(Write, frozen=True, gc=False, kw_only=True):
    """End an active job after a final checkpoint."""

    job_id: str
    reason: str


class StopRecovering(Write, frozen=True, gc=False, kw_only=True):
    """``StopJob`` for a job that recovers from a failure: it does so first, and then saves what its ranks have."""

    job_id: str
    reason: str


class RemoveJob(Write, frozen=True, gc=False, kw_only=True):
    """Delete a finished job."""

    job_id: str


JobCommand = SubmitJob | CancelJob | StopJob | StopRecovering | RemoveJob
