"""What the workers of a job wrote."""

from __future__ import annotations

from typing import Annotated

from aiohttp import web
from msgspec import Meta, Struct

from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of, json_response
from distroml.http.server.limits import Read
from distroml.http.streams.sending import LogStreamQuery, log_stream
from distroml.http.views import jobs as views


class LogsQuery(Read, frozen=True, kw_only=True):
    """Parameters of a job's logs."""

    rank: Annotated[int, Meta(ge=0, le=65_535)] | None = None
    tail: Annotated[int, Meta(ge=0, le=10_000, description="newest lines")] = 100


class LogLineView(Struct, frozen=True, kw_only=True):
    generation: int
    rank: int
    at: views.Timestamp
    line: str


class LogsView(Struct, frozen=True, kw_only=True):
    """The newest lines in the order of their times."""

    job_id: str
    lines: list[LogLineView]


async def get_logs(call: Call, query: LogsQuery) -> web.StreamResponse:
    """The newest lines of all ranks or one."""
    job = job_of(call)
    lines = await call.services.history.log_lines(job.job_id, query.rank, query.tail)
    shown = [
        LogLineView(
            generation=one.generation, rank=one.rank, at=views.timestamp(one.at), line=one.line
        )
        for one in lines
    ]
    return json_response(LogsView(job_id=job.job_id, lines=shown))


_SWITCH = ResponseSpec(101, "WebSocket: one JSON message per text frame")
_SSE = ResponseSpec(200, "Server-Sent Events", content_type="text/event-stream")

ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/logs",
        name="getLogs",
        summary="The newest lines that the workers wrote",
        tag="jobs",
        access=Access.READ,
        handler=get_logs,
        query=LogsQuery,
        responses=(ResponseSpec(200, "Lines", LogsView),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/logs/stream",
        name="streamLogs",
        summary="Follow what the workers write, by Server-Sent Events; Last-Event-ID resumes at any node",
        tag="jobs",
        access=Access.READ,
        handler=log_stream,
        query=LogStreamQuery,
        responses=(_SWITCH, _SSE),
        gated=False,
        head=False,
    ),
)
