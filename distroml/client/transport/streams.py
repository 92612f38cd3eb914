"""The events of a job's stream as one node sends them: over a WebSocket, or as Server-Sent Events.

A WebSocket shows within seconds that a node is dead. But many proxies, nginx with its defaults
among them, ask the node for a plain response instead; the node then sends the same events as
Server-Sent Events.
"""

from __future__ import annotations

import importlib
from collections.abc import AsyncGenerator, AsyncIterable, AsyncIterator, Mapping
from types import ModuleType
from typing import TYPE_CHECKING, Any

from distroml.common.decoders import decode_json
from distroml.errors import UNDECODABLE

if TYPE_CHECKING:
    import aiohttp

CONNECT_TIMEOUT_S = 3.0
PING_S = 5.0
"""Ping interval of a WebSocket; a node that does not respond within half of it counts as dead."""
SILENCE_S = 50.0
"""Read timeout for Server-Sent Events. Nodes send something every 20 s, and proxies give up after 60 s."""
MAX_EVENT_BYTES = 4 * 1024 * 1024
EVENT_STREAM_TYPE = "text/event-stream"
OPENED: dict[str, Any] = {}
"""A sentinel that is yielded before any event, as soon as the node has accepted the stream."""


def import_aiohttp() -> ModuleType:
    """Import and return aiohttp. It is loaded lazily, since commands that contact no node do not need it."""
    return importlib.import_module("aiohttp")


class NoWebSocket(Exception):
    """A proxy does not forward WebSockets, so Server-Sent Events must be used."""


async def websocket_events(
    session: aiohttp.ClientSession, url: str, query: Mapping[str, str]
) -> AsyncGenerator[dict[str, Any], None]:
    """Yield ``OPENED`` and then the events of a WebSocket stream, until the node closes it.

    Raises:
        NoWebSocket: the response is neither a WebSocket upgrade nor an error.
        aiohttp.ClientError: the stream was refused, or broke.
    """
    aiohttp = import_aiohttp()
    try:
        async with session.ws_connect(
            url, params=query, heartbeat=PING_S, max_msg_size=MAX_EVENT_BYTES
        ) as socket:
            yield OPENED
            async for message in socket:
                if message.type is not aiohttp.WSMsgType.TEXT:
                    raise aiohttp.ClientPayloadError(f"the stream broke: {message.data}")
                yield decode_json(message.data)
    except aiohttp.WSServerHandshakeError as error:
        if error.status < 300:
            raise NoWebSocket from None
        raise


async def plain_events(
    session: aiohttp.ClientSession, url: str, query: Mapping[str, str]
) -> AsyncGenerator[dict[str, Any], None]:
    """Yield ``OPENED`` and then the events of a Server-Sent Events stream.

    This is the fallback for proxies that do not forward WebSockets.
    """
    aiohttp = import_aiohttp()
    timeout = aiohttp.ClientTimeout(total=None, sock_connect=CONNECT_TIMEOUT_S, sock_read=SILENCE_S)
    headers = {"Accept": EVENT_STREAM_TYPE}
    async with session.get(
        url, params=query, headers=headers, timeout=timeout, allow_redirects=False
    ) as response:
        if response.status != 200 or response.content_type != EVENT_STREAM_TYPE:
            raise aiohttp.ClientResponseError(
                response.request_info, (), status=response.status, message="no stream of events"
            )
        yield OPENED
        try:
            async for data in data_of_events(response.content.iter_any()):
                yield decode_json(data)
        except UNDECODABLE as error:
            raise aiohttp.ClientPayloadError(f"the stream broke: {error}") from None


async def data_of_events(chunks: AsyncIterable[bytes]) -> AsyncIterator[bytes]:
    """Parse Server-Sent Events and yield the data of each, skipping comments, names and an incomplete last event.

    Raises:
        ValueError: an event is larger than ``MAX_EVENT_BYTES``.
    """
    rest = bytearray()
    async for chunk in chunks:
        rest += chunk
        if b"\n" not in chunk and len(rest) <= MAX_EVENT_BYTES:
            continue
        *events, tail = rest.split(b"\n\n")
        if max(map(len, (*events, tail))) > MAX_EVENT_BYTES:
            raise ValueError(f"an event has more than {MAX_EVENT_BYTES} bytes")
        rest = tail
        for event in events:
            lines = [
                line[5:].removeprefix(b" ") for line in event.split(b"\n") if line[:5] == b"data:"
            ]
            if lines:
                yield bytes(b"\n".join(lines))
