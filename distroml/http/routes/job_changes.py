"""The stream of job changes, which notifies clients when to refresh their job lists."""

from __future__ import annotations

from functools import partial
from typing import Annotated, Literal

from aiohttp import web
from msgspec import Meta

from distroml.http.handling.table import Access, Call, ResponseSpec, Route
from distroml.http.server.limits import Read
from distroml.http.streams.changes import ChangesMessage
from distroml.http.streams.sending import AS_WEBSOCKET, send


class ChangesQuery(Read, frozen=True, kw_only=True):
    """Query parameters of the change stream. They mirror those of a job's stream, so one client can read both."""

    cursor: Annotated[
        Literal["now"], Meta(description="always 'now': this stream cannot be resumed")
    ] = "now"
    types: Literal["changes"] = "changes"


async def stream_changes(call: Call, query: ChangesQuery) -> web.StreamResponse:
    """Stream the ids of the caller's jobs as they change, with at most one message per second.

    The first message indicates that any job may have changed. This stream cannot be resumed from a cursor.
    """
    return await send(call, partial(call.shared.job_changes.follow, call.caller))


ROUTES = (
    Route(
        method="GET",
        path="/api/jobs/stream",
        name="streamChanges",
        summary="Stream job changes over WebSocket or Server-Sent Events",
        tag="jobs",
        access=Access.READ,
        handler=stream_changes,
        query=ChangesQuery,
        responses=(
            AS_WEBSOCKET,
            ResponseSpec(200, "Server-Sent Events", ChangesMessage, "text/event-stream"),
        ),
        gated=False,
        head=False,
    ),
)
