"""The HTTP server of a node, which serves the route table on a listening socket.

A request is routed, passes ``admission`` and reaches its handler. Any exception becomes a problem document, and every
response is counted. A ``web.Application`` with middlewares would do the same, but its overhead exceeds the cost of most
handlers.
"""

from __future__ import annotations

import functools
import logging
import time

from aiohttp import hdrs, web

from distroml.http import openapi
from distroml.http.routes.served import ROUTES
from distroml.http.server import problems
from distroml.http.server.admission import Admission
from distroml.http.server.connections import Request, Server, add_headers
from distroml.http.server.observing import BeginSpan, Observer
from distroml.http.server.router import METHODS, Router
from distroml.http.server.tls import TlsListener
from distroml.http.services import Services

UNKNOWN_ROUTE = "none"
"""The metric label for requests that match no route. Their paths would have unbounded cardinality."""

_log = logging.getLogger(__name__)


@functools.cache
def _description(version: str) -> bytes:
    """Return the OpenAPI document. It is cached because building it takes a tenth of a second."""
    return openapi.document(ROUTES, version)


class HttpServer:
    """Serves one node's API and dashboard."""

    def __init__(self, services: Services) -> None:
        self._services = services
        self._openapi = _description(services.version)
        self._admission = Admission(services, self._openapi)
        self.shared = self._admission.shared
        self._counts = self.shared.telemetry.requests
        self._router = Router(ROUTES, has_tickets=bool(services.settings.launcher_host))
        self._runner: web.ServerRunner | None = None
        self._tls: TlsListener | None = None
        self._handler = self._serve

    def observe(self, begin_span: BeginSpan | None) -> None:
        """Add request ids to log records and, given ``begin_span``, trace requests. Call before ``start``."""
        self._handler = Observer(self._services, self._router, self._serve, begin_span).serve

    async def start(self, host: str, port: int) -> tuple[str, int]:
        """Start listening and return the bound host and port. Port 0 picks a free port.

        Raises:
            OSError: the address cannot be bound.
        """
        settings = self._services.settings
        server = Server(self._services, self._handler)
        self._runner = web.ServerRunner(server, shutdown_timeout=settings.shutdown_timeout_s)
        await self._runner.setup()
        if settings.certificate is not None:
            self._tls = TlsListener(settings.certificate, server, settings)
            return await self._tls.start(host, port)
        await web.TCPSite(self._runner, host, port, backlog=settings.backlog).start()
        address = self._runner.addresses[0]
        return str(address[0]), int(address[1])

    async def stop(self) -> None:
        """Stop listening, close streams with code 1001, and give in-flight requests a bounded time to finish."""
        self.shared.lasting.stop()
        if self._tls is not None:
            await self._tls.stop()
            self._tls = None
        if self._runner is not None:
            await self._runner.cleanup()
            self._runner = None

    async def _serve(self, request: Request) -> web.StreamResponse:
        started_s, method = time.perf_counter(), request.method
        route, request.match_info = self._router.find(method, request.rel_url.path_safe)
        try:
            if hdrs.EXPECT in request.headers:
                await _meet_expectation(request)
            if route is None:
                response = self._without_route(request)
            else:
                response = await self._admission.serve(route, request)
        except Exception as error:
            response = problems.respond_raised(request, error)
        if not response.prepared:
            add_headers(request, response, self._services)
        status, duration_s = response.status, time.perf_counter() - started_s
        if route is None:
            method_label = method if method in METHODS else "other"
            self._counts.count(method_label, UNKNOWN_ROUTE, status, duration_s)
        else:
            is_stream = not route.head and status < 300
            self._counts.count(method, route.name, status, None if is_stream else duration_s)
        if _log.isEnabledFor(logging.DEBUG):
            _log.debug("%s %s -> %d", method, request.rel_url.raw_path, status)
        return response

    def _without_route(self, request: Request) -> web.StreamResponse:
        """Handle a request that matches no route: respond to OPTIONS, otherwise raise 404 or 405."""
        self._admission.check_source(request)
        methods = self._router.methods_of(request.rel_url.path_safe)
        if not methods:
            raise web.HTTPNotFound
        allowed = sorted([*methods, "OPTIONS"])
        if request.method != "OPTIONS":
            raise web.HTTPMethodNotAllowed(request.method, allowed)
        return web.Response(status=204, headers={"Allow": ", ".join(allowed)})


async def _meet_expectation(request: Request) -> None:
    expected = request.headers[hdrs.EXPECT].lower()
    if expected == "100-continue":
        await request.writer.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        request.writer.output_size = 0  # the response itself has not begun
    elif expected:
        raise web.HTTPExpectationFailed(text="Only 'Expect: 100-continue' can be met.")
