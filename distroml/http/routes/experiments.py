"""Experiments: one run with its artifacts, and runs side by side."""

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
from distroml.http.views.files import without_set_aside
from distroml.http.views.jobs import not_finite, with_result
from distroml.http.views.series import check_steps
from distroml.model import Job

MAX_RUNS = 32
MAX_METRICS = 32
MAX_POINTS = 200_000
"""Points of all curves of one comparison together."""

_MetricName = Annotated[str, Meta(min_length=1, max_length=128)]


class CompareRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """What to compare."""

    run_ids: Annotated[
        list[str],
        Meta(min_length=1, max_length=MAX_RUNS, description="ids of runs or of their jobs"),
    ]
    metrics: Annotated[
        list[_MetricName],
        Meta(max_length=MAX_METRICS, description="default: the first of metric_names"),
    ] = []
    max_metrics: Annotated[
        int, Meta(ge=0, le=MAX_METRICS, description="how many are compared if none are named")
    ] = MAX_METRICS
    best_is: Annotated[
        dict[_MetricName, Direction],
        Meta(
            max_length=MAX_METRICS,
            description="by metric; default: as a specification says or its name suggests",
        ),
    ] = {}
    max_points: Annotated[
        int,
        Meta(
            ge=0,
            le=2000,
            description=f"of each curve; fewer where all together would have over {MAX_POINTS}",
        ),
    ] = 200
    from_step: Annotated[
        int, Meta(ge=0, le=2**53, description="of the curves; best values are those of all steps")
    ] = 0
    to_step: Annotated[int, Meta(ge=0, le=2**53, description="inclusive")] | None = None


async def get_run(call: Call, query: Read) -> web.StreamResponse:
    """One run, by its id or that of its job, with its checkpoints and files."""
    [job] = await _jobs_of(call, [call.request.match_info["run_id"]], "run_id")
    [run] = await _runs_with_all_metrics(call, [job])
    try:
        tree = await call.services.job_files.tree(job)
    except (FilesAway, FilesLost, StoreError) as error:
        return json_response(run_detail(job, run, (), error.detail))
    return json_response(run_detail(job, run, without_set_aside(tree), None))


async def compare(call: Call, query: Read) -> web.StreamResponse:
    """Parameters that differ, final and best values of metrics, and their curves. It changes nothing."""
    wish = await body_as(call, CompareRequest)
    check_steps(wish.from_step, wish.to_step)
    jobs = await _jobs_of(call, wish.run_ids, "run_ids")
    runs = await _runs_with_all_metrics(call, jobs)
    names = _chosen_metrics(wish, runs)
    specs = [job.spec for job in jobs]
    directions = {
        name: wish.best_is.get(name) or comparison.direction_of(name, specs) for name in names
    }
    max_points = min(wish.max_points, MAX_POINTS // max(1, len(runs) * len(names)))
    wish = replace(wish, max_points=max_points)
    # Run by run, since history keeps the index of only so many long jobs in memory.
    found = [await _metrics_of(call, run, directions, wish) for run in runs]
    metrics = [
        comparison.compared_metric(name, best_is, [of_run.get(name) for of_run in found])
        for name, best_is in directions.items()
    ]
    return json_response(comparison.comparison(runs, metrics))


def _chosen_metrics(wish: CompareRequest, runs: Sequence[RunView]) -> list[str]:
    known = comparison.metric_names(runs)
    if all(run.outcome for run in runs):  # an active one may yet report it
        for field, names in (("metrics", wish.metrics), ("best_is", list(wish.best_is))):
            if name := next((one for one in names if one not in known), None):
                raise InvalidRequest(
                    f"{field}: none of these runs has {name!r}{meant(name, known)}; they have: "
                    f"{', '.join(known[:MAX_METRICS]) or 'none'}.",
                    field=field,
                )
    return wish.metrics or known[: wish.max_metrics]


async def _metrics_of(
    call: Call, run: RunView, directions: dict[str, Direction], wish: CompareRequest
) -> dict[str, comparison.RunMetric]:
    history, found = call.services.history, {}
    for name in directions.keys() & run.metrics.keys():
        curve = await history.metric_series(
            run.job_id, name, wish.from_step, wish.to_step, max(1, wish.max_points)
        )
        if not wish.max_points:
            curve = replace(curve, steps=(), values=(), times=(), means=())
        best = await history.metric_extreme(run.job_id, name, highest=directions[name] == "max")
        found[name] = comparison.run_metric(run, name, curve, best)
        await asyncio.sleep(0)
    return found


async def _runs_with_all_metrics(call: Call, jobs: Sequence[Job]) -> list[RunView]:
    """Runs with all of their metrics, also those that were last reported long before their end."""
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
    for one in ids:
        if one not in by_run and one not in jobs:
            raise NotFound(
                f"There is no run {one[:100]!r}; GET /api/experiments or 'distroml experiments' lists them.",
                field=field,
            )
    return [by_run.get(one) or jobs[one] for one in ids]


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
        summary="A run with its artifacts",
        tag="experiments",
        access=Access.READ,
        handler=get_run,
        query=Read,
        responses=(ResponseSpec(200, "The run", RunDetail),),
    ),
)
