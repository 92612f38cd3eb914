"""Commands with which clients submit, stop and remove jobs."""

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
    """The dataset versions and sample orders that the proposer chose for ``spec.dataset``.

    They are logged so that replicas need not repeat the choice.
    """


class CancelJob(Write, frozen=True, gc=False, kw_only=True):
    """Cancel an active job immediately."""

    job_id: str
    reason: str
    if_active: bool = False
    """Whether to succeed without effect, instead of conflicting, if the job has already finished.

    The idempotency key records that outcome.
    """


class StopJob(Write, frozen=True, gc=False, kw_only=True):
    """End an active job after a final checkpoint."""

    job_id: str
    reason: str


class StopRecovering(Write, frozen=True, gc=False, kw_only=True):
    """Stop a job that is recovering from a failure. It finishes the recovery first, then saves a final checkpoint."""

    job_id: str
    reason: str


class RemoveJob(Write, frozen=True, gc=False, kw_only=True):
    """Delete a finished job."""

    job_id: str


JobCommand = SubmitJob | CancelJob | StopJob | StopRecovering | RemoveJob
