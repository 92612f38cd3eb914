"""Routes for a job's metrics, incidents and event streams."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from functools import partial
from itertools import product
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of, json_response
from distroml.http.server.limits import Read
from distroml.http.services import LatestMetrics, ReadSeries
from distroml.http.streams.sending import AS_EVENTS, AS_WEBSOCKET, StreamQuery, events, stream
from distroml.http.views import jobs as views
from distroml.http.views.incidents import IncidentList, incident_list
from distroml.http.views.series import SeriesView, check_steps, series_view
from distroml.model import Job

MAX_METRIC_NAMES = 64
MAX_RANKS = 32
MAX_POINTS = MAX_METRIC_NAMES * 10_000
"""The maximum total number of points in all series of one response."""


class MetricsQuery(Read, frozen=True, kw_only=True):
    """Parameters of a job's metrics."""

    name: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=128)], ...],
        Meta(
            max_length=MAX_METRIC_NAMES,
            description=f"metric name, repeatable; default: the first {MAX_METRIC_NAMES} by name",
        ),
    ] = ()
    from_step: Annotated[int, Meta(ge=0, le=2**53)] = 0
    to_step: Annotated[int, Meta(ge=0, le=2**53, description="inclusive")] | None = None
    max_points: Annotated[
        int,
        Meta(
            ge=1, le=10_000, description="maximum points per metric; longer series are downsampled"
        ),
    ] = 1000
    times: Annotated[
        bool, Meta(description="include timestamps, and means for downsampled series")
    ] = False


class RankMetricsQuery(MetricsQuery, frozen=True, kw_only=True):
    """Query parameters for the metrics of a job in the cluster, which can be selected by rank."""

    rank: Annotated[
        tuple[Annotated[int, Meta(ge=0, le=65_535)], ...],
        Meta(
            max_length=MAX_RANKS,
            description=f"rank to return separate series for, repeatable; series are downsampled if the total would exceed {MAX_POINTS} points; by default each step has the value of the lowest rank that reported it",
        ),
    ] = ()


class MetricsView(Struct, frozen=True, kw_only=True):
    """A job's metrics: their names, their latest values and the requested series."""

    job_id: str
    names: Annotated[list[str], Meta(description="all metrics this job has, at most 1024")]
    names_complete: Annotated[
        bool,
        Meta(description="false if the job has more metrics; those reported later are omitted"),
    ]
    ranks: Annotated[
        list[int] | None,
        Meta(
            description="ranks that have reported a metric: rank 0, and any rank of a script that calls distroml.log; null for archived runs"
        ),
    ] = None
    latest: views.Metrics
    not_finite: views.NotFinite = {}
    series: list[SeriesView]


async def get_metrics(call: Call, query: RankMetricsQuery) -> web.StreamResponse:
    """Return a job's metrics as series over steps, with the latest value of each.

    A series with more than ``max_points`` points is downsampled.
    """
    job, history = job_of(call), call.services.history
    known = await history.latest_metrics(job.job_id)
    ranks = query.rank or (None,)
    readers = {rank: partial(history.metric_series, job.job_id, rank=rank) for rank in ranks}
    return await metrics_response(job, query, known, readers)


async def metrics_response(
    job: Job, query: MetricsQuery, known: LatestMetrics, readers: Mapping[int | None, ReadSeries]
) -> web.Response:
    """Build the metrics response for a live or archived job.

    Args:
        known: the job's metric names with their latest values.
        readers: the function that reads a series for each rank. The key None means all ranks merged.
    """
    check_steps(query.from_step, query.to_step)
    names = list(known.values)
    series = []
    wanted = list(product(dict.fromkeys(query.name or names[:MAX_METRIC_NAMES]), readers))
    max_points = min(query.max_points, MAX_POINTS // max(1, len(wanted)))
    for name, rank in wanted:
        points = await readers[rank](name, query.from_step, query.to_step, max_points)
        series.append(series_view(name, points, rank, times=query.times))
        await asyncio.sleep(0)
    latest = views.with_result(job, known.values)
    return json_response(
        MetricsView(
            job_id=job.job_id,
            names=names,
            names_complete=known.complete,
            ranks=None if known.ranks is None else list(known.ranks),
            latest=latest,
            not_finite=views.not_finite(latest),
            series=series,
        )
    )


async def get_incidents(call: Call, query: Read) -> web.StreamResponse:
    """List a job's failures and the recoveries from them, oldest first."""
    return json_response(incident_list(job_of(call), call.services.settings.launcher_host))


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/metrics",
        name="getMetrics",
        summary="Get a job's metrics by step",
        tag="jobs",
        access=Access.READ,
        reads_reports=False,
        handler=get_metrics,
        query=RankMetricsQuery,
        responses=(ResponseSpec(200, "Series by metric", MetricsView),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/incidents",
        name="getIncidents",
        summary="List a job's failures and recoveries, oldest first",
        tag="jobs",
        access=Access.READ,
        reads_reports=False,
        handler=get_incidents,
        query=Read,
        responses=(ResponseSpec(200, "Incidents", IncidentList),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/stream",
        name="streamJob",
        summary="Follow a job over WebSocket or Server-Sent Events",
        tag="jobs",
        access=Access.READ,
        handler=stream,
        query=StreamQuery,
        responses=(AS_WEBSOCKET, AS_EVENTS),
        gated=False,
        head=False,
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/events",
        name="streamJobEvents",
        summary="Follow a job over Server-Sent Events",
        tag="jobs",
        access=Access.READ,
        handler=events,
        query=StreamQuery,
        responses=(AS_EVENTS,),
        gated=False,
        head=False,
    ),
)
