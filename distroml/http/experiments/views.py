"""What the API shows of a run and its artifacts."""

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
    """A run with what went into it and what came out."""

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
        str | None, Meta(description="the metric that the field loss means, such as train/loss")
    ]
    reason: Annotated[str, Meta(description="why it has this status, and what it waits for")]
    total_steps: int | None
    progress: Annotated[float | None, Meta(description="0 to 1; null while the total is unknown")]
    eta_s: Annotated[float | None, Meta(description="null unless it trains towards a known total")]
    world_size: Annotated[int, Meta(description="workers that it asks for")]
    ranks: Annotated[int, Meta(description="workers that it has now")]
    data_waiting_s: Annotated[
        float, Meta(description="the longest that one of them has been waiting for a dataset")
    ]
    stop_requested: bool
    pause_requested: bool


class RunList(Struct, frozen=True):
    """A page of runs."""

    runs: list[RunView]
    total: Annotated[int, Meta(description="on all pages")]
    next_cursor: Annotated[str | None, Meta(description="null on the last page")]


class Artifact(Struct, frozen=True):
    """Something that a run has left."""

    type: Literal["checkpoint", "file"]
    name: str
    size_bytes: int
    step: int | None
    url: Annotated[str, Meta(description="the path at which any node sends it")]


class RunDetail(RunView, frozen=True, kw_only=True):
    """A run with its artifacts."""

    spec: JobSpec
    artifacts: Annotated[
        list[Artifact], Meta(description=f"the first {MAX_ARTIFACTS}; links.files lists all files")
    ]
    artifacts_total: int
    artifacts_problem: Annotated[
        str | None, Meta(description="why the files cannot be listed now; null if they are")
    ]
    links: dict[str, str]


_OF_JOB_VIEW = [name for name in RunView.__struct_fields__ if name in JobView.__struct_fields__]


def run_view(job: Job, view: JobView) -> RunView:
    """The run of a job."""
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
    """The run with no parameters and metrics but these, and its loss."""
    names = {one.name for one in columns if one.kind is Kind.METRIC} | {run.loss_metric}
    params = {one.name: param_of(run.params, one.name) for one in columns if one.kind is Kind.PARAM}
    return replace(
        run,
        params={name: value for name, value in params.items() if value is not None},
        metrics={name: value for name, value in run.metrics.items() if name in names},
        not_finite={name: value for name, value in run.not_finite.items() if name in names},
    )


def run_detail(job: Job, run: RunView, entries: Sequence[Entry], problem: str | None) -> RunDetail:
    """A run with its checkpoints and the files among the ``entries`` of its folder."""
    path = f"/api/jobs/{job.job_id}"
    checkpoints = [one for one in job.checkpoints if one.status is CheckpointStatus.COMMITTED]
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
    for one in checkpoints:
        name, url = one.directory.rpartition("/")[2], f"{path}/checkpoints/{one.step}/export"
        yield Artifact("checkpoint", name, one.size_bytes, one.step, url)
    for file in files:
        yield Artifact("file", file.path, file.size_bytes, None, f"{path}/files/{quote(file.path)}")
