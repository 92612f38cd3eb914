"""What a job leaves behind and does right now: metrics, incidents, and the streams."""

from __future__ import annotations

from functools import partial
from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.errors import InvalidRequest
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of, json_response
from distroml.http.server.limits import Read
from distroml.http.services import LatestMetrics, ReadSeries
from distroml.http.streams.sending import StreamQuery, events, stream
from distroml.http.views import jobs as views
from distroml.http.views.incidents import IncidentList, incident_view
from distroml.http.views.series import SeriesView, series_view
from distroml.model import Job

MAX_METRIC_NAMES = 64


class MetricsQuery(Read, frozen=True, kw_only=True):
    """Parameters of a job's metrics."""

    name: Annotated[
        tuple[Annotated[str, Meta(min_length=1, max_length=128)], ...],
        Meta(max_length=MAX_METRIC_NAMES, description="may be repeated; all metrics by default"),
    ] = ()
    from_step: Annotated[int, Meta(ge=0, le=2**53)] = 0
    to_step: Annotated[int, Meta(ge=0, le=2**53, description="inclusive")] | None = None
    max_points: Annotated[int, Meta(ge=1, le=10_000, description="per metric; thinned above")] = (
        1000
    )


class MetricsView(Struct, frozen=True, kw_only=True):
    job_id: str
    names: Annotated[list[str], Meta(description="all metrics this job has, at most 1024")]
    names_complete: Annotated[
        bool, Meta(description="false where the job has more; those found later are left out")
    ]
    latest: views.Metrics
    not_finite: views.NotFinite = {}
    series: list[SeriesView]


async def get_metrics(call: Call, query: MetricsQuery) -> web.StreamResponse:
    """Metrics over steps."""
    job, history = job_of(call), call.services.history
    known = await history.latest_metrics(job.job_id)
    return await metrics_response(job, query, known, partial(history.metric_series, job.job_id))


async def metrics_response(
    job: Job, query: MetricsQuery, known: LatestMetrics, read: ReadSeries
) -> web.Response:
    """The metrics of a job of the cluster or the archive."""
    if query.to_step is not None and query.to_step < query.from_step:
        raise InvalidRequest(
            f"to_step ({query.to_step}) is before from_step ({query.from_step}).", field="to_step"
        )
    names = list(known.values)
    series = []
    for name in dict.fromkeys(query.name or names[:MAX_METRIC_NAMES]):
        one = await read(name, query.from_step, query.to_step, query.max_points)
        series.append(series_view(name, one))
    latest = views.with_result(job, known.values)
    return json_response(
        MetricsView(
            job_id=job.job_id,
            names=names,
            names_complete=known.complete,
            latest=latest,
            not_finite=views.not_finite(latest),
            series=series,
        )
    )


async def get_incidents(call: Call, query: Read) -> web.StreamResponse:
    """Failures and recoveries, oldest first."""
    job = job_of(call)
    shown = [incident_view(one) for one in job.incidents]
    return json_response(IncidentList(job.job_id, shown))


_SWITCH = ResponseSpec(101, "WebSocket: one JSON message per text frame")
_SSE = ResponseSpec(200, "Server-Sent Events", content_type="text/event-stream")

ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/metrics",
        name="getMetrics",
        summary="Metrics over steps",
        tag="jobs",
        access=Access.READ,
        handler=get_metrics,
        query=MetricsQuery,
        responses=(ResponseSpec(200, "Series by metric", MetricsView),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/incidents",
        name="getIncidents",
        summary="Failures and the recoveries from them, oldest first",
        tag="jobs",
        access=Access.READ,
        handler=get_incidents,
        query=Read,
        responses=(ResponseSpec(200, "Incidents", IncidentList),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/stream",
        name="streamJob",
        summary="Follow a job: WebSocket on upgrade, Server-Sent Events otherwise",
        tag="jobs",
        access=Access.READ,
        handler=stream,
        query=StreamQuery,
        responses=(_SWITCH, _SSE),
        gated=False,
        head=False,
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/events",
        name="streamJobEvents",
        summary="Follow a job by Server-Sent Events",
        tag="jobs",
        access=Access.READ,
        handler=events,
        query=StreamQuery,
        responses=(_SSE,),
        gated=False,
        head=False,
    ),
)
