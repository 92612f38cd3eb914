"""API representations of runs and their artifacts."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Annotated, Literal
from urllib.parse import quote

from msgspec import Meta, Struct
from msgspec.structs import asdict, replace

from distroml.http.experiments.fields import Field, Kind, param_of
from distroml.http.experiments.params import Value, params_of_job
from distroml.http.views.jobs import OUTCOME_MEANING, JobView, Metrics, NotFinite, Timestamp
from distroml.http.views.summaries import Duration, duration_s, loss_name, share_done
from distroml.model import Checkpoint, CheckpointStatus, Job, JobStatus
from distroml.model.trees import Entry
from distroml.spec import JobSpec

MAX_ARTIFACTS = 1000


class RunView(Struct, frozen=True, kw_only=True):
    """A run with its status, parameters and latest metrics."""

    run_id: str
    job_id: str
    name: str
    project: str
    submitted_by: str
    status: JobStatus
    outcome: Annotated[str | None, Meta(description=OUTCOME_MEANING)]
    created_at: Timestamp
    started_at: Timestamp | None
    finished_at: Timestamp | None
    duration_s: Duration
    step: int
    restarts: int
    tags: dict[str, str]
    notes: str
    group: str
    params: dict[str, Value]
    metrics: Annotated[Metrics, Meta(description="newest value of each metric")]
    not_finite: NotFinite
    loss_metric: Annotated[
        str | None, Meta(description="metric that the 'loss' field refers to, such as train/loss")
    ]
    reason: Annotated[
        str, Meta(description="why the run has this status, and what it is waiting for")
    ]
    total_steps: int | None
    progress: Annotated[
        float | None,
        Meta(description="fraction completed, 0 to 1; null while the total is unknown"),
    ]
    eta_s: Annotated[
        float | None,
        Meta(description="estimated seconds remaining; null unless training with a known total"),
    ]
    world_size: Annotated[int, Meta(description="number of workers requested")]
    ranks: Annotated[int, Meta(description="current number of workers")]
    data_waiting_s: Annotated[
        float, Meta(description="longest current wait of any worker for a dataset")
    ]
    stop_requested: bool
    pause_requested: bool


class RunList(Struct, frozen=True):
    """A page of runs."""

    runs: list[RunView]
    total: Annotated[int, Meta(description="number of runs on all pages")]
    next_cursor: Annotated[
        str | None, Meta(description="cursor of the next page; null on the last")
    ]


class Artifact(Struct, frozen=True):
    """A downloadable output of a run: a checkpoint or a file."""

    type: Literal["checkpoint", "file"]
    name: str
    size_bytes: int
    step: int | None
    url: Annotated[str, Meta(description="download path, valid on any node")]


class RunDetail(RunView, frozen=True, kw_only=True):
    """A run with its artifacts."""

    spec: JobSpec
    artifacts: Annotated[
        list[Artifact],
        Meta(description=f"the first {MAX_ARTIFACTS} artifacts; links.files lists all files"),
    ]
    artifacts_total: int
    artifacts_problem: Annotated[
        str | None, Meta(description="why the files cannot be listed now; null if they can")
    ]
    links: dict[str, str]


_OF_JOB_VIEW = [name for name in RunView.__struct_fields__ if name in JobView.__struct_fields__]


def run_view(job: Job, view: JobView) -> RunView:
    """Build the API representation of a job's run from the job's view."""
    shared = {name: getattr(view, name) for name in _OF_JOB_VIEW}
    return RunView(
        **shared,
        duration_s=duration_s(job),
        params=dict(params_of_job(job)),
        loss_metric=loss_name(view.metrics),
        progress=share_done(view),
        ranks=len(view.workers),
        data_waiting_s=max((worker.data_waiting_s for worker in view.workers), default=0.0),
    )


def with_only(run: RunView, columns: Sequence[Field]) -> RunView:
    """Return a copy of the run with only its loss and the parameters and metrics in ``columns``."""
    names = {column.name for column in columns if column.kind is Kind.METRIC} | {run.loss_metric}
    params = {
        column.name: param_of(run.params, column.name)
        for column in columns
        if column.kind is Kind.PARAM
    }
    return replace(
        run,
        params={name: value for name, value in params.items() if value is not None},
        metrics={name: value for name, value in run.metrics.items() if name in names},
        not_finite={name: value for name, value in run.not_finite.items() if name in names},
    )


def run_detail(job: Job, run: RunView, entries: Sequence[Entry], problem: str | None) -> RunDetail:
    """Extend a run's view with its committed checkpoints and the files among its folder's ``entries``.

    ``problem`` is the reason why the files could not be listed, if any.
    """
    path = f"/api/jobs/{job.job_id}"
    checkpoints = [
        checkpoint
        for checkpoint in job.checkpoints
        if checkpoint.status is CheckpointStatus.COMMITTED
    ]
    files = [entry for entry in entries if entry.blob]
    parts = ("summary", "metrics", "logs", "incidents", "checkpoints", "files")
    return RunDetail(
        **asdict(run),
        spec=job.spec,
        artifacts=list(islice(_artifacts(path, checkpoints, files), MAX_ARTIFACTS)),
        artifacts_total=len(checkpoints) + len(files),
        artifacts_problem=problem,
        links={"job": path} | {part: f"{path}/{part}" for part in parts},
    )


def _artifacts(path: str, checkpoints: list[Checkpoint], files: list[Entry]) -> Iterator[Artifact]:
    for checkpoint in checkpoints:
        name, url = (
            checkpoint.directory.rpartition("/")[2],
            f"{path}/checkpoints/{checkpoint.step}/export",
        )
        yield Artifact("checkpoint", name, checkpoint.size_bytes, checkpoint.step, url)
    for file in files:
        yield Artifact("file", file.path, file.size_bytes, None, f"{path}/files/{quote(file.path)}")
