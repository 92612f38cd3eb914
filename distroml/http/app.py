"""The HTTP server of a node: route table in, listening socket out.

A request passes, outermost first: ``observe`` (id, headers, counters) → ``problem_middleware`` (errors become
documents, or break off what was begun) → ``admission`` (origin, credentials, role, limits) → the route's
handler. What the HTTP parser itself refuses never becomes a request; ``_Protocol`` answers that with a problem document
too.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable
from typing import Any

from aiohttp import web
from aiohttp.web_protocol import RequestHandler

from distroml.errors import InvalidRequest
from distroml.http import limits, openapi, problems
from distroml.http.admission import Admission
from distroml.http.crowd import refusal
from distroml.http.routes.served import ROUTES
from distroml.http.services import Services
from distroml.http.table import Route
from distroml.http.tls import TlsListener

NODE_HEADER = "X-DistroML-Node"
REQUEST_ID_HEADER = "X-Request-Id"
UNKNOWN_ROUTE = "none"
"""Label of requests that match no route; their paths are not bounded."""

_ROUTE = web.RequestKey("route", Route)
_METHODS = frozenset({"GET", "HEAD", "POST", "PUT", "PATCH", "DELETE", "OPTIONS"})
_log = logging.getLogger(__name__)


class HttpServer:
    """Serves one node's API and dashboard."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._openapi = openapi.document(ROUTES, services.version)
        self._admission = Admission(services, self._openapi)
        self.shared = self._admission.shared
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
        app = web.Application(
            client_max_size=self._services.settings.body_max_bytes,
            middlewares=(self._observe, problems.problem_middleware),
        )
        app.on_response_prepare.append(self._sign)
        methods: dict[str, list[str]] = {}
        for route in ROUTES:
            handler = self._handler(route)
            resource = app.router.add_resource(route.pattern, name=None)
            served = ["GET", "HEAD"] if route.method == "GET" and route.head else [route.method]
            for method in served:
                resource.add_route(method, handler, expect_handler=_expect)
            methods.setdefault(route.pattern, []).extend(served)
        for path, served in methods.items():
            app.router.add_route("OPTIONS", path, _options(sorted({*served, "OPTIONS"})))
        return app

    def _handler(self, route: Route) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
        async def handle(request: web.Request) -> web.StreamResponse:
            request[_ROUTE] = route
            return await self._admission.serve(route, request)

        return handle

    @web.middleware
    async def _observe(self, request: web.Request, handler: problems.Handler) -> web.StreamResponse:
        began = time.perf_counter()
        response = await handler(request)
        route = request.get(_ROUTE)
        label = route.name if route else UNKNOWN_ROUTE
        method = request.method if request.method in _METHODS else "other"
        is_stream = route is not None and not route.head and response.status < 300
        duration_s = None if is_stream else time.perf_counter() - began
        self.shared.telemetry.answered(method, label, response.status, duration_s)
        _log.debug("%s %s -> %d", request.method, request.rel_url.raw_path, response.status)
        return response

    async def _sign(self, request: web.Request, response: web.StreamResponse) -> None:
        sign(request, response, self._services)
        request[problems.RESPONSE_BEGUN] = True


def sign(request: web.BaseRequest, response: web.StreamResponse, services: Services) -> None:
    """The headers that every response of a node carries."""
    response.headers[NODE_HEADER] = services.name
    response.headers.setdefault(limits.INDEX_HEADER, str(services.state().index))
    response.headers[REQUEST_ID_HEADER] = problems.request_id_of(request)
    response.headers.setdefault("X-Content-Type-Options", "nosniff")
    response.headers.setdefault("Cache-Control", "no-store")
    if response.content_length is None:
        # The response is streamed. nginx would buffer some KiB first, unless it is told otherwise.
        response.headers.setdefault("X-Accel-Buffering", "no")


async def _expect(request: web.Request) -> web.StreamResponse | None:
    """``Expect``: go on for 100-continue, refuse the rest; aiohttp calls this before the middlewares."""
    if request.headers["Expect"].lower() != "100-continue":
        return problems.respond_http(
            request, web.HTTPExpectationFailed(text="Only 'Expect: 100-continue' can be met.")
        )
    await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
    request.writer.output_size = 0  # the answer itself has not begun
    return None


def _options(allowed: list[str]) -> Callable[[web.Request], Awaitable[web.StreamResponse]]:
    async def options(request: web.Request) -> web.StreamResponse:
        return web.Response(status=204, headers={"Allow": ", ".join(allowed)})

    return options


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
        """As the base class says: called for parse errors and for what escaped the middlewares."""
        if request.writer.output_size > 0:
            raise ConnectionError("an answer is on its way already")
        if status >= 500:
            response = problems.respond_defect(request, exc or RuntimeError("no exception"))
        else:
            _log.debug("unreadable request from %s: %s", request.remote, message)
            first = (message or "").strip().splitlines()[:1] or ["no details"]
            detail = f"This is not a valid HTTP request: {first[0][:200]}"
            response = problems.respond(request, InvalidRequest(detail))
        sign(request, response, self._services)
        response.force_close()
        return response


class _Server(web.Server):
    """Makes a ``_Protocol`` per connection."""

    def __init__(self, base: web.Server, services: Services, **kwargs: Any) -> None:
        super().__init__(base.request_handler, request_factory=base.request_factory)
        self._services = services
        self._protocol_options = kwargs

    def __call__(self) -> RequestHandler:
        loop = asyncio.get_running_loop()
        return _Protocol(self, self._services, loop=loop, **self._protocol_options)


class _Runner(web.AppRunner):
    __slots__ = ("_options", "_services")

    def __init__(self, app: web.Application, services: Services, **options: Any) -> None:
        super().__init__(
            app, shutdown_timeout=options.pop("shutdown_timeout"), handle_signals=False
        )
        self._services = services
        self._options = options

    async def _make_server(self) -> web.Server:
        return _Server(await super()._make_server(), self._services, **self._options)
