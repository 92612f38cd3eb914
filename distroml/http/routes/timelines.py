"""The route for a job's timeline: how it spent its time, where its ranks ran, and its goodput."""

from __future__ import annotations

from aiohttp import web

from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of, json_response
from distroml.http.server.limits import Read
from distroml.http.views.timelines import TimelineView, timeline_view


async def get_timeline(call: Call, query: Read) -> web.StreamResponse:
    """Return a job's timeline: its periods, the nodes of its ranks, the cost of its failures, and its goodput."""
    return json_response(timeline_view(job_of(call), call.now))


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/timeline",
        name="getTimeline",
        summary="Get a job's timeline: generations, state changes and goodput",
        tag="jobs",
        access=Access.READ,
        reads_reports=False,
        handler=get_timeline,
        query=Read,
        responses=(ResponseSpec(200, "The timeline", TimelineView),),
    ),
)
