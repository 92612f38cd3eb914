"""The HTTP server of a node: route table in, listening socket out.

A request is routed, passes ``admission`` and reaches its handler. Whatever is raised on the way becomes a problem
document, and every answer is counted. There are no middlewares, which would cost more than most handlers do. What the
HTTP parser itself refuses never becomes a request; ``_Protocol`` answers that with a problem document too.
"""

from __future__ import annotations

import asyncio
import logging
import time
from functools import partial
from typing import Any

from aiohttp import hdrs, web
from aiohttp.web_protocol import RequestHandler
from multidict import istr

from distroml.errors import InvalidRequest
from distroml.http import limits, openapi, problems
from distroml.http.admission import Admission
from distroml.http.crowd import refusal
from distroml.http.routes.served import ROUTES
from distroml.http.services import Services
from distroml.http.table import Route
from distroml.http.tls import TlsListener

UNKNOWN_ROUTE = "none"
"""Label of requests that match no route; their paths are not bounded."""

_NODE = istr("X-DistroML-Node")
_INDEX = istr(limits.INDEX_HEADER)
_REQUEST_ID = istr(problems.REQUEST_ID_HEADER)
_TYPE_OPTIONS = istr("X-Content-Type-Options")
_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
_log = logging.getLogger(__name__)


class HttpServer:
    """Serves one node's API and dashboard."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._openapi = openapi.document(ROUTES, services.version)
        self._admission = Admission(services, self._openapi)
        self.shared = self._admission.shared
        self._counts = self.shared.telemetry.requests
        self.app = self._application()
        self._runner: _Runner | None = None
        self._tls: TlsListener | None = None

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Listen; port 0 takes a free one. Returns the address in use.

        Raises:
            OSError: the address cannot be bound.
        """
        settings = self._services.settings
        self._runner = _Runner(
            self.app,
            self._services,
            self._serve_rest,
            access_log=None,
            keepalive_timeout=settings.keepalive_timeout_s,
            shutdown_timeout=settings.shutdown_timeout_s,
            max_line_size=limits.MAX_LINE_BYTES,
            max_field_size=limits.MAX_HEADER_BYTES,
            max_headers=limits.MAX_HEADERS,
        )
        await self._runner.setup()
        if settings.certificate is not None:
            assert self._runner.server is not None
            self._tls = TlsListener(settings.certificate, self._runner.server, settings)
            return await self._tls.start(host, port)
        await web.TCPSite(self._runner, host, port, backlog=settings.backlog).start()
        address = self._runner.addresses[0]
        return str(address[0]), int(address[1])

    async def stop(self) -> None:
        """Stop listening, end streams with 1001, let requests in progress finish for a bounded
        time."""
        self.shared.lasting.stop()
        if self._tls is not None:
            await self._tls.stop()
            self._tls = None
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    def _application(self) -> web.Application:
        app = web.Application(client_max_size=self._services.settings.body_max_bytes)
        app.on_response_prepare.append(self._sign)
        for route in ROUTES:
            handler = partial(self._serve, route)
            resource = app.router.add_resource(route.pattern, name=None)
            served = ["GET", "HEAD"] if route.method == "GET" and route.head else [route.method]
            for method in served:
                resource.add_route(method, handler, expect_handler=_expect)
        return app

    async def _sign(self, request: web.Request, response: web.StreamResponse) -> None:
        sign(self._services, request, response)

    async def _serve(self, route: Route, request: web.Request) -> web.StreamResponse:
        began = time.perf_counter()
        try:
            response = await self._admission.serve(route, request)
        except Exception as error:
            response = problems.respond_raised(request, error)
        status = response.status
        is_stream = not route.head and status < 300
        duration_s = None if is_stream else time.perf_counter() - began
        self._counts.answered(request.method, route.name, status, duration_s)
        if _log.isEnabledFor(logging.DEBUG):
            _log.debug("%s %s -> %d", request.method, request.rel_url.raw_path, status)
        return response

    async def _serve_rest(self, request: web.Request) -> web.StreamResponse:
        """What no route takes: OPTIONS, a method that the path does not have, an unknown path."""
        began = time.perf_counter()
        try:
            self._admission.check_source(request)
            response = _options(request)
        except Exception as error:
            response = problems.respond_raised(request, error)
        method = request.method if request.method in _METHODS else "other"
        self._counts.answered(method, UNKNOWN_ROUTE, response.status, time.perf_counter() - began)
        return response


def _options(request: web.Request) -> web.StreamResponse:
    """The answer to OPTIONS. Raises the router's refusal for all else."""
    refusal = request.match_info.http_exception
    if not isinstance(refusal, web.HTTPMethodNotAllowed):
        raise web.HTTPNotFound
    allowed = sorted({*refusal.allowed_methods, "OPTIONS"})
    if request.method != "OPTIONS":
        raise web.HTTPMethodNotAllowed(request.method, allowed)
    return web.Response(status=204, headers={"Allow": ", ".join(allowed)})


def sign(services: Services, request: web.BaseRequest, response: web.StreamResponse) -> None:
    """The headers that every response of a node carries."""
    headers = response.headers
    if not isinstance(response, web.Response):
        # It is streamed, and its handler goes on. nginx would buffer some KiB first, unless it is told otherwise.
        request[problems.RESPONSE_BEGUN] = True
        headers[_REQUEST_ID] = problems.request_id_of(request)
        if response.content_length is None:
            headers.setdefault("X-Accel-Buffering", "no")
    headers[_NODE] = services.name
    headers.setdefault(_INDEX, str(services.state().index))
    headers.setdefault(_REQUEST_ID, problems.new_request_id())
    headers.setdefault(_TYPE_OPTIONS, "nosniff")
    headers.setdefault(hdrs.CACHE_CONTROL, "no-store")


async def _expect(request: web.Request) -> web.StreamResponse | None:
    """``Expect``: go on for 100-continue, refuse the rest; aiohttp calls this before the handler."""
    if request.headers["Expect"].lower() != "100-continue":
        return problems.respond_http(
            request, web.HTTPExpectationFailed(text="Only 'Expect: 100-continue' can be met.")
        )
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    request.writer.output_size = 0  # the answer itself has not begun
    return None


class _Protocol(RequestHandler):
    """One connection; answers what cannot be parsed with a problem document."""

    __slots__ = ("_services",)

    def __init__(self, manager: web.Server, services: Services, **kwargs: Any) -> None:
        super().__init__(manager, **kwargs)
        self._services = services

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Begin to serve it, unless there are too many."""
        most = self._services.settings.connections_max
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
            raise ConnectionError("an answer is on its way already")
        if status >= 500:
            response = problems.respond_defect(request, exc or RuntimeError("no exception"))
        else:
            _log.debug("unreadable request from %s: %s", request.remote, message)
            first = (message or "").strip().splitlines()[:1] or ["no details"]
            detail = f"This is not a valid HTTP request: {first[0][:200]}"
            response = problems.respond(request, InvalidRequest(detail))
        sign(self._services, request, response)
        response.force_close()
        return response


class _Server(web.Server):
    """Makes a ``_Protocol`` per connection."""

    def __init__(
        self, base: web.Server, services: Services, unrouted: problems.Handler, **kwargs: Any
    ) -> None:
        async def handle(request: Any) -> web.StreamResponse:
            try:
                return await base.request_handler(request)
            except web.HTTPException:  # the router's: handlers raise none
                return await unrouted(request)

        super().__init__(handle, request_factory=base.request_factory)
        self._services = services
        self._protocol_options = kwargs

    def __call__(self) -> RequestHandler:
        loop = asyncio.get_running_loop()
        return _Protocol(self, self._services, loop=loop, **self._protocol_options)


class _Runner(web.AppRunner):
    __slots__ = ("_options", "_services")

    def __init__(
        self, app: web.Application, services: Services, unrouted: problems.Handler, **options: Any
    ) -> None:
        super().__init__(
            app, shutdown_timeout=options.pop("shutdown_timeout"), handle_signals=False
        )
        self._services = services
        self._options = {"unrouted": unrouted, **options}

    async def _make_server(self) -> web.Server:
        return _Server(await super()._make_server(), self._services, **self._options)
