"""Routes that show a run with its artifacts and compare runs."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Sequence
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.common.text.suggestions import meant
from distroml.errors import FilesAway, FilesLost, InvalidRequest, NotFound, StoreError, Unavailable
from distroml.http.experiments import comparison
from distroml.http.experiments.comparison import Comparison, Direction
from distroml.http.experiments.views import RunDetail, RunView, run_detail, run_view
from distroml.http.handling.job_pages import with_views
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import body_as
from distroml.http.server.admission import UNKNOWN_JOB_WAIT_S
from distroml.http.server.limits import Read
from distroml.http.views.files import without_displaced
from distroml.http.views.jobs import not_finite, with_result
from distroml.http.views.series import check_steps
from distroml.model import Job

MAX_RUNS = 32
MAX_METRICS = 32
MAX_POINTS = 200_000
"""The maximum total number of points in all curves of one comparison."""

_MetricName = Annotated[str, Meta(min_length=1, max_length=128)]


class CompareRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The runs and metrics to compare."""

    run_ids: Annotated[
        list[str],
        Meta(min_length=1, max_length=MAX_RUNS, description="ids of runs or of their jobs"),
    ]
    metrics: Annotated[
        list[_MetricName],
        Meta(
            max_length=MAX_METRICS,
            description="metrics to compare; default: the first entries of metric_names",
        ),
    ] = []
    max_metrics: Annotated[
        int,
        Meta(ge=0, le=MAX_METRICS, description="number of metrics to compare if none are named"),
    ] = MAX_METRICS
    best_is: Annotated[
        dict[_MetricName, Direction],
        Meta(
            max_length=MAX_METRICS,
            description="which direction is best for each metric; default: from a job specification or the metric's name",
        ),
    ] = {}
    max_points: Annotated[
        int,
        Meta(
            ge=0,
            le=2000,
            description=f"maximum points per curve; reduced if the total would exceed {MAX_POINTS}",
        ),
    ] = 200
    from_step: Annotated[
        int,
        Meta(
            ge=0,
            le=2**53,
            description="first step of the curves; best values still cover all steps",
        ),
    ] = 0
    to_step: Annotated[int, Meta(ge=0, le=2**53, description="inclusive")] | None = None


async def get_run(call: Call, query: Read) -> web.StreamResponse:
    """Return a run with its parameters, metrics, checkpoints and files. The id of its job is also accepted."""
    [job] = await _jobs_of(call, [call.request.match_info["run_id"]], "run_id")
    [run] = await _runs_with_all_metrics(call, [job])
    try:
        tree = await call.services.job_files.tree(job)
    except (FilesAway, FilesLost, StoreError) as error:
        return json_response(run_detail(job, run, (), error.detail))
    return json_response(run_detail(job, run, without_displaced(tree), None))


async def compare(call: Call, query: Read) -> web.StreamResponse:
    """Compare runs by their parameters and by the final value, best value and curve of each metric.

    This request is read-only.
    """
    body = await body_as(call, CompareRequest)
    check_steps(body.from_step, body.to_step)
    jobs = await _jobs_of(call, body.run_ids, "run_ids")
    runs = await _runs_with_all_metrics(call, jobs)
    names = _chosen_metrics(body, runs)
    specs = [job.spec for job in jobs]
    directions = {
        name: body.best_is.get(name) or comparison.direction_of(name, specs) for name in names
    }
    max_points = min(body.max_points, MAX_POINTS // max(1, len(runs) * len(names)))
    body = replace(body, max_points=max_points)
    # Read one run at a time, since the history caches the indexes of only a few long jobs.
    per_run = [await _metrics_of(call, run, directions, body) for run in runs]
    metrics = [
        comparison.compared_metric(name, best_is, [of_run.get(name) for of_run in per_run])
        for name, best_is in directions.items()
    ]
    return json_response(comparison.comparison(runs, metrics))


def _chosen_metrics(body: CompareRequest, runs: Sequence[RunView]) -> list[str]:
    known = comparison.metric_names(runs)
    if all(run.outcome for run in runs):  # an active run may still report the metric
        for field, names in (("metrics", body.metrics), ("best_is", list(body.best_is))):
            if name := next((metric for metric in names if metric not in known), None):
                raise InvalidRequest(
                    f"{field}: none of these runs has {name!r}{meant(name, known)}; they have: "
                    f"{', '.join(known[:MAX_METRICS]) or 'none'}.",
                    field=field,
                )
    return body.metrics or known[: body.max_metrics]


async def _metrics_of(
    call: Call, run: RunView, directions: dict[str, Direction], body: CompareRequest
) -> dict[str, comparison.RunMetric]:
    history, metrics = call.services.history, {}
    for name in directions.keys() & run.metrics.keys():
        curve = await history.metric_series(
            run.job_id, name, body.from_step, body.to_step, max(1, body.max_points)
        )
        if not body.max_points:
            curve = replace(curve, steps=(), values=(), times=(), means=())
        best = await history.metric_extreme(run.job_id, name, highest=directions[name] == "max")
        metrics[name] = comparison.run_metric(run, name, curve, best)
        await asyncio.sleep(0)
    return metrics


async def _runs_with_all_metrics(call: Call, jobs: Sequence[Job]) -> list[RunView]:
    """Return the jobs' runs with all metrics, including those last reported long before the latest step."""
    history = call.services.history
    await asyncio.gather(*(history.caught_up(job.job_id) for job in jobs))
    runs = []
    async for job, view in with_views(call, jobs):
        metrics = with_result(job, (await history.latest_metrics(job.job_id)).values)
        runs.append(run_view(job, replace(view, metrics=metrics, not_finite=not_finite(metrics))))
    return runs


async def _jobs_of(call: Call, ids: Sequence[str], field: str) -> list[Job]:
    try:
        return _find(call, ids, field)
    except NotFound:  # it may have been submitted at another node a moment ago
        with contextlib.suppress(Unavailable):
            await call.services.read_barrier(UNKNOWN_JOB_WAIT_S)
    return _find(call, ids, field)


def _find(call: Call, ids: Sequence[str], field: str) -> list[Job]:
    jobs, wanted = call.services.state().jobs, set(ids)
    by_run = {job.run_id: job for job in jobs.values() if job.run_id in wanted}
    for identifier in ids:
        if identifier not in by_run and identifier not in jobs:
            raise NotFound(
                f"There is no run {identifier[:100]!r}; GET /api/experiments or 'distroml experiments' lists them.",
                field=field,
            )
    return [by_run.get(identifier) or jobs[identifier] for identifier in ids]


ROUTES = (
    Route(
        method="POST",
        path="/api/experiments/compare",
        name="compareRuns",
        summary="Compare runs",
        tag="experiments",
        access=Access.READ,
        handler=compare,
        query=Read,
        body=CompareRequest,
        responses=(ResponseSpec(200, "The runs side by side", Comparison),),
        errors=(NotFound,),
    ),
    Route(
        method="GET",
        path="/api/experiments/{run_id}",
        name="getRun",
        summary="Get a run with its artifacts",
        tag="experiments",
        access=Access.READ,
        handler=get_run,
        query=Read,
        responses=(ResponseSpec(200, "The run", RunDetail),),
    ),
)
