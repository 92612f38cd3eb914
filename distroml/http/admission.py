"""What a request passes between its route and its handler, in this order: origin, the rate of its address,
credentials, the rate of its token, its query, catching up with the log, its role, and a place among the others."""

from __future__ import annotations

import contextlib
import time
from typing import cast

from aiohttp import hdrs, web

from distroml.accounts import ALL_PROJECTS, NOBODY, Caller, Role
from distroml.errors import Unavailable
from distroml.http import limits
from distroml.http.access import absent_job, absent_project, authorize
from distroml.http.addresses import client_address, network_of
from distroml.http.closing import LastingRequests
from distroml.http.guards import check_origin
from distroml.http.limits import Query, Read
from distroml.http.scope import ScopedServices
from distroml.http.services import Services
from distroml.http.table import Access, Call, Route, Shared
from distroml.http.telemetry import Telemetry
from distroml.http.throttling import Gate, RateLimit

UNKNOWN_JOB_WAIT_S = 2.0
"""How long a read waits to learn whether there is a job that is not known here."""


class Admission:
    """Admits the requests of one server.

    Args:
        openapi: the description of its routes.
    """

    def __init__(self, services: Services, openapi: bytes) -> None:
        settings = services.settings
        self._services = services
        self._by_token = RateLimit("token", settings.token_rate_per_s)
        chosen = settings.address_rate_per_s
        self._by_address = RateLimit(
            "address", limits.ADDRESS_RATE_PER_S if chosen is None else chosen
        )
        requests = Gate("requests", settings.requests_max)
        streams = Gate("streams", settings.streams_max)
        self.shared = Shared(
            requests=requests,
            streams=streams,
            lasting=LastingRequests(services.authenticator.ended),
            telemetry=Telemetry(services, (requests, streams, self._by_token, self._by_address)),
            openapi=openapi,
        )

    async def serve(self, route: Route, request: web.Request) -> web.StreamResponse:
        """The handler's response. Raises what the request is refused with."""
        services, shared = self._services, self.shared
        check_origin(request, services.settings, services.state().nodes.values())
        address = self._address(request)
        if not route.probe:
            self._limit_address(address)
        public = route.access is Access.PUBLIC
        caller = NOBODY if public else await self._caller(route, request, address)
        query = limits.parse_query(request, route.query)
        absent = None if public else await self._authorize(route, request, caller, query)
        scoped = cast(Services, ScopedServices(services, caller, address, absent))
        call = Call(request, scoped, shared, caller, address)
        if route.gated:
            shared.requests.acquire(caller.subject)
        try:
            return await route.handler(call, query)
        finally:
            shared.lasting.forget(request)
            if route.gated:
                shared.requests.release(caller.subject)

    def _address(self, request: web.Request) -> str:
        peer, proxies = request.remote or "", self._services.settings.trusted_proxies
        if not proxies:
            return peer
        return client_address(peer, request.headers.getall(hdrs.X_FORWARDED_FOR, ()), proxies)

    def _limit_address(self, address: str) -> None:
        services = self._services
        if services.settings.address_rate_per_s is not None or services.authenticator.required:
            self._by_address.take(network_of(address), time.monotonic())

    async def _caller(self, route: Route, request: web.Request, address: str) -> Caller:
        services = self._services
        authenticator = services.authenticator
        if not route.probe and not services.caught_up():
            raise Unavailable(
                f"Node '{services.name}' has just started and does not know all jobs yet; "
                "try again shortly or at another node."
            )
        caller = await authenticator.authenticate(
            request, network_of(address), stale_ok=route.probe
        )
        if caller is NOBODY:
            raise authenticator.missing()
        if caller.subject:
            self._by_token.take(caller.subject, time.monotonic())
        return caller

    async def _authorize(
        self, route: Route, request: web.Request, caller: Caller, query: Query
    ) -> str | None:
        """Check the role, in a state that is new enough. Returns the path's job if the request must not touch it.

        A job that is absent here may have been submitted at another node a moment ago. A foreign job
        takes the same way, so that not even the time tells them apart.
        """
        services, path = self._services, request.match_info
        absent = absent_job(caller, path, services.state())
        if isinstance(query, Read) and query.consistency == "linearizable":
            await services.read_barrier(services.settings.write_timeout_s)
        elif absent_project(caller, path, services.state()) or (absent and isinstance(query, Read)):
            with contextlib.suppress(Unavailable):  # then what is known here has to do
                await services.read_barrier(UNKNOWN_JOB_WAIT_S)
        elif absent and caller.may(Role.ADMIN, ALL_PROJECTS):
            absent = None  # allowed whichever project it is in, so the log can decide
        elif absent:
            await services.read_barrier(services.settings.write_timeout_s)
        state = services.state()
        authorize(caller, route.access, path, state)
        return absent and absent_job(caller, path, state)
