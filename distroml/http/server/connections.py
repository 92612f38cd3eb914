"""aiohttp's low-level server, with the limit on connections and the headers that every response of a node carries."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, cast

from aiohttp import hdrs, web

from distroml.errors import InvalidRequest
from distroml.http.auth.authenticator import LastToken
from distroml.http.server import limits, problems
from distroml.http.server.crowd import refusal
from distroml.http.server.request_keys import RESPONSE_BEGUN
from distroml.http.services import Services

_log = logging.getLogger(__name__)


class Request(web.Request):
    """A request that belongs to no ``web.Application``."""

    ATTRS = web.Request.ATTRS | {"match_info"}
    match_info: Any = None
    """The request's path parameters."""

    @property
    def last_token(self) -> LastToken:
        """The token that was last accepted on this request's connection."""
        return cast(_Protocol, self.protocol).last_token


def add_headers(request: web.BaseRequest, response: web.StreamResponse, services: Services) -> None:
    """Add the headers that every response carries."""
    headers = response.headers
    headers["X-DistroML-Node"] = services.name
    headers.setdefault(limits.INDEX_HEADER, str(services.state().index))
    headers.setdefault(problems.REQUEST_ID_HEADER, problems.request_id_of(request))
    headers.setdefault("X-Content-Type-Options", "nosniff")
    headers.setdefault(hdrs.CACHE_CONTROL, "no-store")


async def begin_stream(request: web.BaseRequest, response: web.StreamResponse) -> None:
    """Send the headers of a streamed response, such as a download or a WebSocket."""
    add_headers(request, response, cast(_Protocol, request.protocol).services)
    if response.content_length is None:
        # Without this header, nginx buffers several KiB before it forwards anything.
        response.headers.setdefault("X-Accel-Buffering", "no")
    await response.prepare(request)
    request[RESPONSE_BEGUN] = True


class Server(web.Server):
    """A low-level aiohttp server that creates a ``_Protocol`` per connection and passes requests to ``handler``."""

    def __init__(
        self, services: Services, handler: Callable[[Any], Awaitable[web.StreamResponse]]
    ) -> None:
        loop, max_bytes = asyncio.get_running_loop(), services.settings.body_max_bytes
        super().__init__(
            handler, request_factory=partial(Request, loop=loop, client_max_size=max_bytes)
        )
        self._services = services

    def __call__(self) -> web.RequestHandler:
        return _Protocol(
            self,
            self._services,
            loop=asyncio.get_running_loop(),
            access_log=None,
            keepalive_timeout=self._services.settings.keepalive_timeout_s,
            max_line_size=limits.MAX_LINE_BYTES,
            max_field_size=limits.MAX_HEADER_BYTES,
            max_headers=limits.MAX_HEADERS,
        )


class _Protocol(web.RequestHandler):
    """The handler of one HTTP connection, which responds to unparsable requests with a problem document."""

    __slots__ = ("last_token", "server", "services")

    def __init__(self, manager: web.Server, services: Services, **kwargs: Any) -> None:
        super().__init__(manager, **kwargs)
        self.server, self.services = manager, services
        self.last_token = LastToken()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start serving the connection, or respond with 503 and close it if the limit is reached."""
        limit = self.services.settings.connections_max
        if len(self.server.connections) < limit:
            super().connection_made(transport)
            return
        transport.set_protocol(asyncio.Protocol())  # skip aiohttp's cleanup, as nothing was set up
        assert isinstance(transport, asyncio.WriteTransport)
        transport.write(refusal(limit))
        transport.close()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """Return a problem document for a parse error or an exception that escaped a handler."""
        if request.writer.output_size > 0:
            raise ConnectionError("a response has already begun")
        if status >= 500:
            response = problems.respond_defect(request, exc or RuntimeError("no exception"))
        else:
            _log.debug("unreadable request from %s: %s", request.remote, message)
            first = (message or "").strip().splitlines()[:1] or ["no details"]
            detail = f"This is not a valid HTTP request: {first[0][:200]}"
            response = problems.respond(request, InvalidRequest(detail))
        response.force_close()
        add_headers(request, response, self.services)
        return response
