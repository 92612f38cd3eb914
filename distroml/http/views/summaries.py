"""Progress summaries of jobs: steps, rate, remaining time and loss."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Annotated

from msgspec import Meta, Struct

from distroml.http.views.jobs import OUTCOME_MEANING, JobView, NotFinite, Timestamp, not_finite
from distroml.model import ASSIGNED, Job, JobStatus

Duration = Annotated[
    float | None, Meta(description="run time excluding pauses; null until the job has finished")
]


class JobSummary(Struct, frozen=True, kw_only=True):
    """A summary of a job's progress: its steps, rate, remaining time and loss."""

    job_id: str
    run_id: str
    name: str
    project: str
    status: JobStatus
    outcome: Annotated[str | None, Meta(description=OUTCOME_MEANING)]
    reason: str
    world_size: Annotated[int, Meta(description="number of workers requested")]
    step: Annotated[int, Meta(description="steps completed")]
    total_steps: int | None
    progress: Annotated[
        float | None,
        Meta(description="fraction completed, 0 to 1; null while the total is unknown"),
    ]
    steps_per_s: Annotated[
        float | None,
        Meta(description="current rate, or the mean rate of a finished job; null if unknown"),
    ]
    eta_s: Annotated[
        float | None,
        Meta(description="estimated seconds remaining; null unless training with a known total"),
    ]
    elapsed_s: Annotated[float | None, Meta(description="run time so far, excluding pauses")]
    loss: Annotated[
        float | None,
        Meta(
            description="latest loss; taken from a metric such as train/loss if none is named loss"
        ),
    ]
    not_finite: NotFinite
    restarts: int
    created_at: Timestamp


class JobSummaryList(Struct, frozen=True):
    """A page of summaries, newest first."""

    summaries: list[JobSummary]
    next_cursor: Annotated[
        str | None, Meta(description="cursor of the next page; null on the last")
    ]


def summary_of(job: Job, view: JobView, now: float) -> JobSummary:
    """Summarize a job's progress as of the Unix time ``now``."""
    loss = view.metrics.get(loss_name(view.metrics) or "")
    return JobSummary(
        job_id=job.job_id,
        run_id=job.run_id,
        name=job.name,
        project=job.project,
        status=job.status,
        outcome=view.outcome,
        reason=view.reason,
        world_size=view.world_size,
        step=view.step,
        total_steps=view.total_steps,
        progress=share_done(view),
        steps_per_s=_steps_per_s(job, view, now),
        eta_s=view.eta_s,
        elapsed_s=duration_s(job) if job.terminal else _ran_s(job, now),
        loss=loss,
        not_finite={} if loss is None else not_finite({"loss": loss}),
        restarts=job.restarts,
        created_at=view.created_at,
    )


def duration_s(job: Job) -> float | None:
    """Return how long a finished job ran, excluding pauses, or None if it is active or never ran.

    The duration in its result is preferred, since its start and finish times may come from different clocks.
    """
    if job.result is not None and job.result.duration_s:
        return job.result.duration_s
    return None if job.finished_at is None else _ran_s(job, job.finished_at)


def _ran_s(job: Job, until: float) -> float | None:
    since_s = _between_s(job.admitted_at, until)
    return job.release.ran_s + (since_s or 0.0) if job.release else since_s


def _between_s(began_at: float | None, ended_at: float | None) -> float | None:
    if began_at is None or ended_at is None:
        return None
    return round(max(0.0, ended_at - began_at), 3)


def share_done(view: JobView) -> float | None:
    """Return the completed fraction of a job, from 0 to 1, or None while its total is unknown."""
    if view.status is JobStatus.COMPLETED:
        return 1.0
    return min(1.0, view.step / view.total_steps) if view.total_steps else None


def _steps_per_s(job: Job, view: JobView, now: float) -> float | None:
    measured_s = [worker.timing.step_s for worker in view.workers if worker.timing]
    if job.terminal:
        steps, took_s = view.step - job.steps_in(job.initial), duration_s(job)
    elif job.status not in ASSIGNED or job.generation is None:
        return None
    elif measured_s:
        steps, took_s = 1, max(measured_s)
    elif job.spec.script is not None and job.generation.number > 1:
        return None  # only the script knows from which step it resumed
    else:
        steps = view.step - job.generation.resume_step
        took_s = _between_s(job.generation.running_at, now)
    return steps / took_s if took_s and steps > 0 else None


def loss_name(metrics: Mapping[str, float | None]) -> str | None:
    """Return the name of the metric to show as a job's loss: ``loss``, or else one such as ``train/loss``."""
    if "loss" in metrics:
        return "loss"
    names = [name for name in metrics if "loss" in name.lower()]
    names.sort(key=lambda name: ("train" not in name.lower(), len(name), name))
    return names[0] if names else None
