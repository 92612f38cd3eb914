"""Delivery of stream messages over WebSocket and Server-Sent Events.

A reader that does not accept data within ``stream_send_timeout_s`` is disconnected (WebSocket close code 1013) and can
resume with its cursor. Streams close with 1001 when the node stops or is partitioned, and with 1008 when their token is
revoked or expires.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing, suppress
from typing import Annotated

from aiohttp import WSCloseCode, WSMsgType, web
from msgspec import Meta

from distroml.common.tasks import cancel_all
from distroml.errors import InvalidRequest, Unavailable
from distroml.http.handling.table import Call, ResponseSpec, job_of
from distroml.http.server.connections import begin_stream
from distroml.http.server.limits import Read
from distroml.http.streams.messages import HEARTBEAT, Message, MessageFilter, MessageType, Reader

AS_WEBSOCKET = ResponseSpec(101, "WebSocket: one JSON message per text frame")
AS_EVENTS = ResponseSpec(200, "Server-Sent Events", content_type="text/event-stream")

MAX_CLIENT_MESSAGE_BYTES = 4096
MAX_CLIENT_MESSAGES = 1000
"""The number of client messages that are ignored before the stream is closed. Streams are one-way."""
CLOSE_GRACE_S = 1.0
"""How long a client may take to acknowledge the close frame."""
DROP_GRACE_S = 5.0
"""How long a dropped reader may take to fetch its close frame before the connection is reset."""
SSE_RETRY_MS = 1000

_log = logging.getLogger(__name__)

_Source = Callable[[], AsyncGenerator[Message]]


class StreamQuery(Read, frozen=True, kw_only=True):
    """Query parameters that select the starting position and message types of a job's stream."""

    cursor: str | None = None
    """The cursor of the message to resume after, or ``now`` for the current state and only new messages."""
    types: tuple[str, ...] = ()
    """The message types to send, all by default. ``end`` is always sent, as is the first state of ``now``."""


class LogStreamQuery(Read, frozen=True, kw_only=True):
    """Parameters of a stream of log lines."""

    cursor: (
        Annotated[
            str, Meta(description="resume position, like Last-Event-ID; 'now' sends only new lines")
        ]
        | None
    ) = None
    rank: Annotated[int, Meta(ge=0, le=65_535, description="only this rank's lines")] | None = None


class SlowReader(Exception):
    """The client did not accept sent data within the send timeout."""


async def stream(call: Call, query: StreamQuery) -> web.StreamResponse:
    """Stream a job's metrics, logs, state changes, checkpoints and resources until it finishes.

    The response is a WebSocket if the client requests an upgrade, and Server-Sent Events otherwise. ``types`` is a
    comma-separated list of the message types to send. Pass a message's ``cursor`` to resume after it at any node, or
    ``cursor=now`` to get only the current state and new messages.
    """
    return await _stream_job(call, query.cursor, MessageFilter(_types(query.types)))


async def events(call: Call, query: StreamQuery) -> web.StreamResponse:
    """Stream a job's metrics, logs, state changes, checkpoints and resources as Server-Sent Events.

    Resume with ``cursor`` or with the ``Last-Event-ID`` header, which takes precedence.
    """
    cursor = call.request.headers.get("Last-Event-ID") or query.cursor
    reader = await Reader.open(
        call.services, job_of(call), cursor, MessageFilter(_types(query.types))
    )
    return await _events(call, reader.follow)


async def log_stream(call: Call, query: LogStreamQuery) -> web.StreamResponse:
    """Stream a job's log: all retained lines, then new lines as they are written.

    Each line is a ``log`` event. An ``end`` event follows the last line of a finished job.
    """
    return await _stream_job(
        call, query.cursor, MessageFilter(frozenset({MessageType.LOG}), query.rank)
    )


async def send(call: Call, source: _Source) -> web.StreamResponse:
    """Send messages over a WebSocket if the client requests an upgrade, otherwise as Server-Sent Events."""
    return await (_websocket if _upgrades(call) else _events)(call, source)


def _upgrades(call: Call) -> bool:
    return call.request.headers.get("Upgrade", "").lower() == "websocket"


async def _stream_job(call: Call, cursor: str | None, wanted: MessageFilter) -> web.StreamResponse:
    last = None if _upgrades(call) else call.request.headers.get("Last-Event-ID")
    reader = await Reader.open(call.services, job_of(call), last or cursor, wanted)
    return await send(call, reader.follow)


async def _events(call: Call, source: _Source) -> web.StreamResponse:
    with call.streams.enter():
        response = web.StreamResponse(
            headers={"Content-Type": "text/event-stream", "Cache-Control": "no-store"}
        )
        await begin_stream(call.request, response)
        sending = asyncio.create_task(_send_events(call, response, source))
        code, reason = await _until_over(call, sending)
        if code in (WSCloseCode.OK, WSCloseCode.GOING_AWAY, WSCloseCode.POLICY_VIOLATION):
            with suppress(ConnectionError, TimeoutError):
                async with asyncio.timeout(CLOSE_GRACE_S):
                    await response.write_eof(f": {reason}\n\n".encode())
        else:
            _drop(call.request)
    return response


async def _websocket(call: Call, source: _Source) -> web.StreamResponse:
    socket = web.WebSocketResponse(
        heartbeat=call.settings.stream_heartbeat_s,
        timeout=CLOSE_GRACE_S,
        max_msg_size=MAX_CLIENT_MESSAGE_BYTES,
        compress=False,
    )
    if not socket.can_prepare(call.request).ok:
        raise InvalidRequest("This is not a valid WebSocket handshake.", field="Upgrade")
    with call.streams.enter():
        await begin_stream(call.request, socket)
        sending = asyncio.create_task(_send_frames(call, socket, source))
        code, reason = await _until_over(call, sending, asyncio.create_task(_listen(socket)))
        with suppress(ConnectionError):
            await socket.close(code=code, message=reason.encode(), drain=False)
        if code == WSCloseCode.TRY_AGAIN_LATER:
            _drop(call.request)
    return socket


async def _send_frames(call: Call, socket: web.WebSocketResponse, source: _Source) -> None:
    async with aclosing(source()) as messages:
        async for message in messages:
            if message is not HEARTBEAT:
                await _sent(call, socket.send_str(message.data.decode()))


async def _send_events(call: Call, response: web.StreamResponse, source: _Source) -> None:
    await _sent(call, response.write(f"retry: {SSE_RETRY_MS}\n\n".encode()))
    async with aclosing(source()) as messages:
        async for message in messages:
            await _sent(call, response.write(_sse(message)))


async def _until_over(
    call: Call, sending: asyncio.Task[None], listening: asyncio.Task[None] | None = None
) -> tuple[int, str]:
    """Wait until the stream finishes for any reason, and return a WebSocket close code and reason."""
    closing = asyncio.create_task(call.closing.wait())
    tasks = {sending, closing, *((listening,) if listening else ())}
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        if isinstance(call.closing.refusal, Unavailable):
            return WSCloseCode.GOING_AWAY, "the token has to be checked again; resume at any node"
        if call.closing.refusal is not None:
            return WSCloseCode.POLICY_VIOLATION, "the token is no longer valid"
        if closing.done():
            return WSCloseCode.GOING_AWAY, "the node is shutting down; resume at another one"
        if not sending.done():
            return WSCloseCode.OK, "closed by the client"
        await sending
    except SlowReader:
        return WSCloseCode.TRY_AGAIN_LATER, "slow reader"
    except Unavailable:
        return WSCloseCode.GOING_AWAY, "this node cannot reach the voters; resume at another one"
    except ConnectionError:
        return WSCloseCode.ABNORMAL_CLOSURE, ""
    except Exception:
        _log.exception("stream %s failed", call.request.rel_url.raw_path)
        return WSCloseCode.INTERNAL_ERROR, "an internal error of this node"
    finally:
        await cancel_all(tasks)
    return WSCloseCode.OK, "end of stream"


async def _listen(socket: web.WebSocketResponse) -> None:
    """Discard client messages, handling control frames, until the client closes or sends too many."""
    for _ in range(MAX_CLIENT_MESSAGES):
        message = await socket.receive()
        if message.type not in (WSMsgType.TEXT, WSMsgType.BINARY):
            return


def _types(values: tuple[str, ...]) -> frozenset[MessageType]:
    names = [name for part in values for name in part.split(",")]
    try:
        return frozenset(MessageType(name) for name in names) or frozenset(MessageType)
    except ValueError:
        known = ", ".join(MessageType)
        raise InvalidRequest(
            f"types must be a comma list of: {known}; {','.join(names)[:100]!r} was given.",
            field="types",
        ) from None


async def _sent(call: Call, sent: Awaitable[None]) -> None:
    try:
        async with asyncio.timeout(call.settings.stream_send_timeout_s):
            await sent
    except TimeoutError:
        raise SlowReader from None


def _sse(message: Message) -> bytes:
    if message is HEARTBEAT:
        return b":\n\n"
    head = f"event: {message.type}\n"
    if message.cursor:
        head += f"id: {message.cursor}\n"
    return head.encode() + b"data: " + message.data + b"\n\n"


def _drop(request: web.Request) -> None:
    """Close the connection, and reset it after ``DROP_GRACE_S`` if the client does not read the buffered data."""
    transport = request.transport
    if transport is not None:
        transport.close()
        asyncio.get_running_loop().call_later(DROP_GRACE_S, transport.abort)
