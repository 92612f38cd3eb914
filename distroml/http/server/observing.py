"""Request tracing and request ids for JSON logs. Nodes that use neither bypass this layer."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextvars import ContextVar
from typing import Final, Protocol

from aiohttp import hdrs, web

from distroml.common.text.printable import printable
from distroml.http.handling.table import Route
from distroml.http.server.addresses import client_address
from distroml.http.server.connections import Request
from distroml.http.server.problems import request_id_of
from distroml.http.server.request_keys import REQUEST_SPAN
from distroml.http.server.router import METHODS, Router
from distroml.http.services import Services
from distroml.model.jobs.traces import SpanContext
from distroml.security import tokens

MAX_ATTRIBUTE_CHARACTERS: Final = 256
REQUEST_IDS: Final[ContextVar[dict[str, str]]] = ContextVar("request_ids")
"""The ids of the request that is being served, for its log lines."""


class RequestSpan(Protocol):
    """The open tracing span of one request."""

    @property
    def context(self) -> SpanContext | None: ...
    def end(self, status: int | None) -> None:
        """Finish the span. ``status`` is None if the connection closed without a response."""


BeginSpan = Callable[[str, dict[str, str], dict[str, str]], RequestSpan]
"""A function that starts a span, given its name, its attributes and the caller's trace headers."""


class Observer:
    """Wraps a server's handler to trace each request and attach its ids to log records.

    Args:
        begin_span: None if tracing is off.
    """

    def __init__(
        self,
        services: Services,
        router: Router,
        handler: Callable[[Request], Awaitable[web.StreamResponse]],
        begin_span: BeginSpan | None,
    ) -> None:
        self._services, self._router = services, router
        self._handler, self._begin_span = handler, begin_span

    async def serve(self, request: Request) -> web.StreamResponse:
        route, path = self._router.find(request.method, request.rel_url.path_safe)
        ids = {"request_id": request_id_of(request)}
        if path.get("job_id") in self._services.state().jobs:
            ids["job_id"] = path["job_id"]
        span, status = self._begin(route, request, ids), None
        if span and (context := span.context):
            request[REQUEST_SPAN] = context.traceparent
            ids |= context.hex_ids
        REQUEST_IDS.set(ids)
        try:
            response = await self._handler(request)
            status = response.status
            return response
        finally:
            ids.clear()  # tasks that the request has started keep its context, and may outlive it
            if span:
                span.end(status)

    def _begin(
        self, route: Route | None, request: Request, ids: dict[str, str]
    ) -> RequestSpan | None:
        is_probe = route is not None and (route.probe or not route.rate_limited)
        if self._begin_span is None or is_probe:
            return None
        method = request.method if request.method in METHODS else "HTTP"
        carrier = {
            name: ",".join(request.headers.getall(name))
            for name in ("traceparent", "tracestate")
            if name in request.headers
        }
        name = f"{method} {route.path}" if route else method
        return self._begin_span(name, self._attributes(route, request, ids), carrier)

    def _attributes(
        self, route: Route | None, request: Request, ids: dict[str, str]
    ) -> dict[str, str]:
        """Return the span attributes of a request, following OpenTelemetry's semantic conventions.

        Query strings and unknown paths are omitted, since they may contain anything.
        """
        hops = request.headers.getall(hdrs.X_FORWARDED_FOR, ())
        proxies = self._services.settings.trusted_proxies
        attributes = {
            "http.request.method": request.method if request.method in METHODS else "_OTHER",
            "http.route": route.path if route else "",
            "url.path": _sanitize(request.rel_url.path_safe) if route else "",
            "url.scheme": request.scheme,
            "network.protocol.version": "{}.{}".format(*request.version),
            "client.address": client_address(request.remote or "", hops, proxies),
            "user_agent.original": _sanitize(request.headers.get(hdrs.USER_AGENT, "")),
            "distroml.request.id": ids["request_id"],
            "distroml.job.id": ids.get("job_id"),
        }
        return {name: value for name, value in attributes.items() if value}


def _sanitize(text: str) -> str:
    """Redact tokens, truncate and escape a string for use as a span attribute.

    Users sometimes paste a token where its id belongs, and invalid UTF-8 cannot be exported.
    """
    return printable(tokens.redacted(text)[:MAX_ATTRIBUTE_CHARACTERS])
