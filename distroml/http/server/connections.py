"""aiohttp's low-level server, with the limit on connections and the headers that every response of a node carries."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from email.utils import formatdate
from functools import lru_cache, partial
from typing import Any

from aiohttp import hdrs, web
from aiohttp.abc import AbstractStreamWriter
from aiohttp.http import SERVER_SOFTWARE, HttpVersion11
from aiohttp.web_protocol import RequestHandler

from distroml.errors import InvalidRequest
from distroml.http.auth.authenticator import LastToken
from distroml.http.server import limits, problems
from distroml.http.server.crowd import refusal
from distroml.http.services import Services

_USUAL = {("GET", HttpVersion11, 200): "200 OK", ("POST", HttpVersion11, 201): "201 Created"}
_log = logging.getLogger(__name__)


class Request(web.Request):
    """A request that belongs to no ``web.Application``."""

    ATTRS = web.Request.ATTRS | {"match_info"}
    match_info: Any = None
    """The parameters in its path."""
    _protocol: _Protocol

    async def _prepare_hook(self, response: web.StreamResponse) -> None:
        """aiohttp calls this before it sends the headers of any response."""
        services, headers = self._protocol.services, response.headers
        if not isinstance(response, web.Response):
            # It is streamed, and its handler continues. nginx would buffer some KiB first, unless it is told otherwise.
            self[problems.RESPONSE_BEGUN] = True
            if response.content_length is None:
                headers.setdefault("X-Accel-Buffering", "no")
        headers["X-DistroML-Node"] = services.name
        headers.setdefault(limits.INDEX_HEADER, str(services.state().index))
        headers.setdefault(problems.REQUEST_ID_HEADER, problems.request_id_of(self))
        headers.setdefault("X-Content-Type-Options", "nosniff")
        headers.setdefault(hdrs.CACHE_CONTROL, "no-store")

    @property
    def last_token(self) -> LastToken:
        """Of its connection."""
        return self._protocol.last_token

    def usual_head(self, status: str, size_bytes: int, location: str | None) -> bytes:
        """What aiohttp and ``_prepare_hook`` would send before that much JSON."""
        services = self._protocol.services
        shared = _shared_headers(services.name, int(time.time()))
        request_id = self._state.get(problems.REQUEST_ID) or problems.new_request_id()
        place = "" if location is None else f"Location: {location}\r\n"
        return (
            f"HTTP/1.1 {status}\r\n{shared}{place}X-DistroML-Index: {services.state().index}\r\n"
            f"X-Request-Id: {request_id}\r\nContent-Length: {size_bytes}\r\n\r\n"
        ).encode()


@lru_cache(maxsize=1)
def _shared_headers(node: str, at: int) -> str:
    return (
        f"Content-Type: application/json\r\nDate: {formatdate(at, usegmt=True)}\r\n"
        f"Server: {SERVER_SOFTWARE}\r\nX-DistroML-Node: {node}\r\n"
        "X-Content-Type-Options: nosniff\r\nCache-Control: no-store\r\n"
    )


class JsonResponse(web.Response):
    """Encoded JSON. The commonest responses, a plain 200 to a GET and 201 to a POST, are sent without aiohttp working out
    their headers.

    That saves an eighth of a small request. Every other response takes the usual way.
    """

    def __init__(self, encoded: bytes, status: int = 200) -> None:
        super().__init__(status=status, body=encoded, content_type=limits.JSON_TYPE)

    async def prepare(self, request: Any) -> AbstractStreamWriter | None:
        body, location = self._body, self._headers.get(hdrs.LOCATION)
        status = _USUAL.get((request.method, request.version, self._status))
        if (
            status is None
            or not request.keep_alive
            or len(self._headers) > (1 if location is None else 2)
            or not (location or "").isprintable()
            or self._cookies
            or self._keep_alive is not None
            or type(body) is not bytes
        ):
            return await super().prepare(request)
        self._keep_alive = self._eof_sent = True
        await request.writer.write_eof(request.usual_head(status, len(body), location) + body)
        return None


class Server(web.Server):
    """Makes a ``_Protocol`` per connection, and gives each ``Request`` to ``handler``."""

    def __init__(
        self, services: Services, handler: Callable[[Any], Awaitable[web.StreamResponse]]
    ) -> None:
        loop, most_bytes = asyncio.get_running_loop(), services.settings.body_max_bytes
        super().__init__(
            handler, request_factory=partial(Request, loop=loop, client_max_size=most_bytes)
        )
        self._services = services

    def __call__(self) -> RequestHandler:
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


class _Protocol(RequestHandler):
    """One connection; responds to what cannot be parsed with a problem document."""

    __slots__ = ("last_token", "services")

    def __init__(self, manager: web.Server, services: Services, **kwargs: Any) -> None:
        super().__init__(manager, **kwargs)
        self.services = services
        self.last_token = LastToken()

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to serve it, unless there are too many."""
        most = self.services.settings.connections_max
        if self._manager is None or len(self._manager.connections) < most:
            super().connection_made(transport)
            return
        self._manager = None  # nothing was begun, so there will be nothing to end
        self._force_close = True
        assert isinstance(transport, asyncio.WriteTransport)
        transport.write(refusal(most))
        transport.close()

    def handle_error(
        self,
        request: web.BaseRequest,
        status: int = 500,
        exc: BaseException | None = None,
        message: str | None = None,
    ) -> web.StreamResponse:
        """As the base class says: called for parse errors and for what escaped a handler."""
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
        return response
