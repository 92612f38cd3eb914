"""Routes that read, search, download and follow the logs of a job's workers."""

from __future__ import annotations

import asyncio
from datetime import datetime
from typing import Annotated, Literal

from aiohttp import web
from msgspec import Meta, Struct
from msgspec.structs import replace

from distroml.common.text.printable import SEQUENCE, printable
from distroml.errors import InvalidRequest
from distroml.http.handling.attachments import attachment, send
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, job_of, json_response
from distroml.http.server.connections import begin_stream
from distroml.http.server.limits import BYTES_TYPE, Read
from distroml.http.streams.sending import AS_EVENTS, AS_WEBSOCKET, LogStreamQuery, log_stream
from distroml.http.views import jobs as views
from distroml.runtime.history.cursors import MAX_TOKEN_CHARACTERS
from distroml.runtime.history.log_pages import Line, LogPage, LogRequest

MAX_PAGE_LINES = 5000
LINE_ID_PATTERN = r"^[0-9]{1,10}\.[0-9]{1,5}\.[0-9]{1,18}\.[0-9a-f]{4}$"


class LogsQuery(Read, frozen=True, kw_only=True):
    """Parameters of a job's logs."""

    rank: Annotated[int, Meta(ge=0, le=65_535)] | None = None
    tail: Annotated[
        int, Meta(ge=0, le=10_000, description="number of most recent lines to return")
    ] = 100


class LogFilter(Read, frozen=True, kw_only=True):
    """Query parameters that filter log lines by rank, text and time."""

    rank: Annotated[int, Meta(ge=0, le=65_535)] | None = None
    text: Annotated[
        str, Meta(max_length=256, description="only lines that contain this literal string")
    ] = ""
    match_case: bool = False
    since: (
        Annotated[datetime, Meta(tz=True, description="start of the time range, in RFC 3339")]
        | None
    ) = None
    until: (
        Annotated[
            datetime, Meta(tz=True, description="exclusive end of the time range, in RFC 3339")
        ]
        | None
    ) = None


class LogPageQuery(LogFilter, frozen=True, kw_only=True):
    """Query parameters for a page of log lines. At most one of ``cursor``, ``line`` and ``at`` sets its start."""

    direction: Annotated[
        Literal["backward", "forward"],
        Meta(
            description="reading direction; without a start position, backward returns the newest lines"
        ),
    ] = "backward"
    cursor: (
        Annotated[
            str,
            Meta(
                max_length=MAX_TOKEN_CHARACTERS,
                description="`before` or `after` of a page with the same filters, from any node",
            ),
        ]
        | None
    ) = None
    line: (
        Annotated[str, Meta(pattern=LINE_ID_PATTERN, description="start just before this line")]
        | None
    ) = None
    at: Annotated[datetime, Meta(tz=True, description="start at this time, in RFC 3339")] | None = (
        None
    )
    limit: Annotated[int, Meta(ge=1, le=MAX_PAGE_LINES)] = 500


class LogLineView(Struct, frozen=True, kw_only=True):
    """One line of a worker's output."""

    generation: int
    rank: int
    at: views.Timestamp
    line: str


class LogsView(Struct, frozen=True, kw_only=True):
    """The most recent lines of a job's log, in chronological order."""

    job_id: str
    lines: list[LogLineView]


class LogPageLine(LogLineView, frozen=True, kw_only=True):
    """One line of a worker's output, with an id at which a page can start."""

    id: Annotated[str, Meta(description="line id, identical on every node")]


class LogPageView(Struct, frozen=True, kw_only=True):
    """A page of log lines, ordered by generation and then by time."""

    job_id: str
    lines: Annotated[
        list[LogPageLine], Meta(description="log lines, oldest first in either direction")
    ]
    before: Annotated[str, Meta(description="cursor for reading earlier lines")]
    after: Annotated[str, Meta(description="cursor for reading later lines, including future ones")]
    more: Annotated[
        bool,
        Meta(
            description="whether the log continues in this direction; in a search, it can be true with few or no lines"
        ),
    ]
    kept_lines: Annotated[
        int, Meta(description="number of retained lines; only the rank filter applies")
    ]
    dropped_lines: Annotated[int, Meta(description="number of older lines known to be dropped")]
    complete: Annotated[bool, Meta(description="false if retention has dropped any lines")]


async def get_logs(call: Call, query: LogsQuery) -> web.StreamResponse:
    """Return the last lines of a job's log, from all ranks or from one."""
    job = job_of(call)
    lines = await call.services.history.log_lines(job.job_id, query.rank, query.tail)
    line_views = [
        LogLineView(
            generation=entry.generation,
            rank=entry.rank,
            at=views.timestamp(entry.at),
            line=entry.line,
        )
        for entry in lines
    ]
    return json_response(LogsView(job_id=job.job_id, lines=line_views))


async def read_logs(call: Call, query: LogPageQuery) -> web.StreamResponse:
    """Return a page of a job's log, optionally filtered by rank, text and time.

    Use at most one of ``cursor``, ``line`` and ``at`` to choose where the page starts. A search can return few or no
    lines and still have ``more`` set; continue with the returned cursor.
    """
    job = job_of(call)
    starts = [name for name in ("cursor", "line", "at") if getattr(query, name) is not None]
    if len(starts) > 1:
        raise InvalidRequest(
            f"A page begins at one place; give only one of {' and '.join(starts)}.", field=starts[1]
        )
    request = replace(
        _request(query),
        cursor=query.cursor,
        line=query.line,
        at=_seconds(query.at),
        backward=query.direction == "backward",
        limit=query.limit,
    )
    page = await call.services.history.log_page(job.job_id, request)
    return json_response(await asyncio.to_thread(_page_view, job.job_id, page))


async def download_logs(call: Call, query: LogFilter) -> web.StreamResponse:
    """Download the retained lines of a job's log as plain text, without color codes."""
    job, history = job_of(call), call.services.history
    request = replace(_request(query), limit=MAX_PAGE_LINES)
    page = await history.log_page(job.job_id, request)
    rank = "" if query.rank is None else f"-rank-{query.rank}"
    response = attachment(f"{job.job_id}{rank}.log", None)
    await begin_stream(call.request, response)
    if not page.complete:
        await send(call, response, b"--- older lines were dropped to save space ---\n")
    remaining, generation = page.kept, None  # bounds the download if the job keeps logging
    while True:
        await send(call, response, await asyncio.to_thread(_as_text, page.lines, generation))
        generation = page.lines[-1].key.generation if page.lines else generation
        remaining -= len(page.lines)
        if not page.more or remaining <= 0:
            return response
        page = await history.log_page(job.job_id, replace(request, cursor=page.after))


def _request(query: LogFilter) -> LogRequest:
    if query.since and query.until and query.until < query.since:
        raise InvalidRequest(
            f"until ({query.until.isoformat()}) is before since ({query.since.isoformat()}).",
            field="until",
        )
    return LogRequest(
        rank=query.rank,
        text=query.text,
        match_case=query.match_case,
        since=_seconds(query.since),
        until=_seconds(query.until),
    )


def _seconds(moment: datetime | None) -> float | None:
    """Convert a datetime to Unix seconds, minus half a microsecond.

    A line's time is displayed rounded to microseconds, and searching for the displayed time must find the line.
    """
    return None if moment is None else moment.timestamp() - 5e-7


def _page_view(job_id: str, page: LogPage) -> LogPageView:
    return LogPageView(
        job_id=job_id,
        lines=[
            LogPageLine(
                id=line.id,
                generation=line.key.generation,
                rank=line.key.rank,
                at=views.timestamp(line.at),
                line=line.text,
            )
            for line in page.lines
        ],
        before=page.before,
        after=page.after,
        more=page.more,
        kept_lines=page.kept,
        dropped_lines=page.dropped,
        complete=page.complete,
    )


def _as_text(lines: list[Line], generation: int | None) -> bytes:
    parts = []
    for line in lines:
        if line.key.generation != generation:
            generation = line.key.generation
            parts.append(f"--- generation {generation} ---\n")
        text = line.text if line.text.isprintable() else printable(SEQUENCE.sub("", line.text))
        parts.append(f"{views.timestamp(line.at)} [{line.key.rank}] {text}\n")
    return "".join(parts).encode()


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/{job_id}/logs",
        name="getLogs",
        summary="Get the latest log lines of a job's workers",
        tag="jobs",
        access=Access.READ,
        reads_reports=False,
        handler=get_logs,
        query=LogsQuery,
        responses=(ResponseSpec(200, "Lines", LogsView),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/logs/lines",
        name="readLogs",
        summary="Page through a job's log in either direction, or search it",
        tag="jobs",
        access=Access.READ,
        reads_reports=False,
        handler=read_logs,
        query=LogPageQuery,
        responses=(ResponseSpec(200, "A page of lines", LogPageView),),
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/logs/download",
        name="downloadLogs",
        summary="Download a job's log as text",
        tag="jobs",
        access=Access.READ,
        handler=download_logs,
        query=LogFilter,
        responses=(
            ResponseSpec(
                200, "Time, rank and text of each line, in UTF-8", content_type=BYTES_TYPE
            ),
        ),
        head=False,
    ),
    Route(
        method="GET",
        path="/api/jobs/{job_id}/logs/stream",
        name="streamLogs",
        summary="Stream a job's log as Server-Sent Events; Last-Event-ID resumes on any node",
        tag="jobs",
        access=Access.READ,
        handler=log_stream,
        query=LogStreamQuery,
        responses=(AS_WEBSOCKET, AS_EVENTS),
        gated=False,
        head=False,
    ),
)
