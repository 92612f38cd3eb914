"""The checks that a routed request must pass before its handler runs.

In order, these are: origin, per-address rate limit, credentials, per-token rate limit, query parsing, catching up with
the log, role, and the concurrency limit.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Mapping

from aiohttp import hdrs, web

from distroml.errors import Unavailable
from distroml.http.auth.access import authorize, is_path_visible
from distroml.http.auth.lease import LEASE_S
from distroml.http.auth.origin import check_origin
from distroml.http.auth.scope import ScopedServices
from distroml.http.handling.job_bodies import JobBodies
from distroml.http.handling.table import Access, Call, Route, Shared
from distroml.http.metrics.telemetry import Telemetry
from distroml.http.server import limits
from distroml.http.server.addresses import client_address, network_of
from distroml.http.server.closing import LongLivedRequests
from distroml.http.server.connections import Request
from distroml.http.server.limits import Query, Read
from distroml.http.server.throttling import Gate, RateLimit
from distroml.http.services import Services
from distroml.http.streams.changes import JobChanges
from distroml.model.accounts import ALL_PROJECTS, NOBODY, Caller, Role

UNKNOWN_JOB_WAIT_S = 2.0
"""How long a read of an unknown job waits for this node to catch up with the log."""


class Admission:
    """Authenticates, authorizes and throttles the requests of one server, and calls their handlers.

    Args:
        openapi: the serialized OpenAPI document.
    """

    def __init__(self, services: Services, openapi: bytes) -> None:
        settings = services.settings
        self._services = services
        self._by_token = RateLimit("token", settings.token_rate_per_s)
        address_rate = settings.address_rate_per_s
        self._by_address = RateLimit(
            "address", limits.ADDRESS_RATE_PER_S if address_rate is None else address_rate
        )
        requests = Gate("requests", settings.requests_max)
        streams = Gate("streams", settings.streams_max)
        self.shared = Shared(
            requests=requests,
            streams=streams,
            lasting=LongLivedRequests(services.authenticator.ended),
            telemetry=Telemetry((requests, streams, self._by_token, self._by_address)),
            job_bodies=JobBodies(services),
            job_changes=JobChanges(services),
            openapi=openapi,
        )

    async def serve(self, route: Route, request: Request) -> web.StreamResponse:
        """Run the admission checks, then the route's handler. A failed check raises its error."""
        services, shared = self._services, self.shared
        address = self.check_source(request, rate_limited=route.rate_limited)
        public, caller = route.access is Access.PUBLIC, NOBODY
        if not public:
            max_age_s = _max_age_s(route, services.authenticator.stale_reads_s)
            cached = services.authenticator.recognize(request, request.last_token, max_age_s)
            caller = cached or await self._caller(route, request, address, max_age_s)
            if caller.subject and route.rate_limited:
                self._by_token.take(caller.subject, time.monotonic())
        query = limits.parse_query(request, route.query)
        absent_job = None
        if not public:
            path, state = request.match_info, services.state()
            linearizable = isinstance(query, Read) and query.consistency == "linearizable"
            if linearizable or not is_path_visible(caller, path, state):
                absent_job = await self._catch_up(caller, path, query)
                state = services.state()
            authorize(caller, route.access, path, state)
        scoped = ScopedServices(services, caller, address, absent_job)
        call = Call(request, scoped, shared, caller, address)
        if route.gated:
            shared.requests.acquire(caller.subject)
        try:
            if _reads_reports(route, query):
                await services.gather_reports()
            if not isinstance(query, Read):
                return await route.handler(call, query)
            # Entries may be applied while the handler waits, and its response must not claim to include those.
            index = services.state().index
            response = await route.handler(call, query)
            if not response.prepared:
                response.headers.setdefault(limits.INDEX_HEADER, str(index))
            return response
        finally:
            shared.lasting.forget(request)
            if route.gated:
                shared.requests.release(caller.subject)

    def check_source(self, request: web.Request, *, rate_limited: bool = True) -> str:
        """Apply the cross-origin check and the per-address rate limit, and return the client's address."""
        services = self._services
        settings, address = services.settings, request.remote or ""
        check_origin(request, services)
        if settings.trusted_proxies:
            hops = request.headers.getall(hdrs.X_FORWARDED_FOR, ())
            address = client_address(address, hops, settings.trusted_proxies)
        if rate_limited and (
            settings.address_rate_per_s is not None or services.authenticator.required
        ):
            self._by_address.take(network_of(address), time.monotonic())
        return address

    async def _caller(
        self, route: Route, request: Request, address: str, max_age_s: float
    ) -> Caller:
        services = self._services
        authenticator = services.authenticator
        if not route.probe and not services.caught_up():
            raise Unavailable(
                f"Node '{services.name}' has just started and does not know all jobs yet; "
                "try again shortly or at another node."
            )
        if not route.probe and (doubt := services.doubt()):
            raise Unavailable(f"{doubt} It does not respond; ask another node.")
        caller = await authenticator.authenticate(
            request, network_of(address), max_age_s=max_age_s, last=request.last_token
        )
        if caller is NOBODY:
            raise authenticator.missing()
        return caller

    async def _catch_up(self, caller: Caller, path: Mapping[str, str], query: Query) -> str | None:
        """Catch up with all acknowledged writes, and return the path's job id if the caller still cannot see the job.

        The job or project may have just been created through another node. Hidden and missing ones take the same code
        path, so that timing does not reveal which exist. A local read tolerates a failure to catch up, and a cluster
        admin's write to a job does not wait at all.
        """
        services = self._services
        if isinstance(query, Read) and query.consistency == "local":
            with contextlib.suppress(Unavailable):  # fall back to the local state
                await services.read_barrier(UNKNOWN_JOB_WAIT_S)
        elif (
            "job_id" in path
            and not isinstance(query, Read)
            and caller.may(Role.ADMIN, ALL_PROJECTS)
        ):
            return None  # the caller has access to every project, so the state machine decides
        else:
            await services.read_barrier(services.settings.write_timeout_s)
        return None if is_path_visible(caller, path, services.state()) else path.get("job_id")


def _reads_reports(route: Route, query: Query) -> bool:
    is_read = route.method == "GET" and route.access is not Access.PUBLIC
    return is_read and route.reads_reports and not getattr(query, "brief", False)


def _max_age_s(route: Route, stale_reads_s: float) -> float:
    """Return how stale this node's copy of the tokens may be when it serves the route."""
    if route.stale_ok:
        return math.inf
    return stale_reads_s if route.method == "GET" or route.access is Access.READ else LEASE_S
