"""Operational routes: health, readiness, diagnosis, Prometheus metrics, OpenAPI and problem types."""

from __future__ import annotations

from typing import Annotated, Literal

from aiohttp import web
from msgspec import Meta

from distroml.errors import NotFound, Unavailable
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.server import problems
from distroml.http.server.limits import Query
from distroml.http.services import Services
from distroml.http.views.cluster import HealthView, ReadyView
from distroml.http.views.diagnosis import Diagnosis, diagnosis

EXPOSITION_TYPE = "text/plain; version=0.0.4; charset=utf-8"


def _readiness(services: Services) -> tuple[bool, str]:
    """Return whether this node is ready and can write to its disks, and the reason if not."""
    ready, reason = services.ready()
    report = services.newest_report(services.name)
    return (False, report.broken) if ready and report and report.broken else (ready, reason)


async def get_health(call: Call, query: Query) -> web.StreamResponse:
    """Report this node's health, for use as a liveness probe.

    The response is 200 as long as the process serves requests. Its ``status`` field is ``ok`` or ``degraded``.
    """
    services = call.services
    raft, (ready, reason) = services.raft(), _readiness(services)
    healthy = raft.healthy and ready
    health = HealthView(
        status="ok" if healthy else "degraded",
        reason="" if healthy else raft.reason or reason,
        ready=ready,
        node=services.name,
        version=services.version,
        leader=raft.leader,
        role=str(raft.role),
        term=raft.term,
        commit_index=raft.commit_index,
        applied_index=raft.applied_index,
        details=dict(services.health()),
    )
    return json_response(health)


class ReadyQuery(Query, frozen=True, kw_only=True):
    """Query parameters of the readiness probe."""

    leader: Annotated[
        Literal["required", "optional"],
        Meta(
            description="with 'optional', a node that has caught up stays ready without a leader as long as it serves reads"
        ),
    ] = "required"


async def get_ready(call: Call, query: ReadyQuery) -> web.StreamResponse:
    """Report whether this node can serve requests: 200 if it is ready, otherwise 503 with the reason."""
    services = call.services
    # With leader=optional, a node with a full disk stays in the load balancer, so jobs can still be cancelled.
    optional = query.leader == "optional"
    ready, reason = services.ready(leader_optional=True) if optional else _readiness(services)
    if not ready:
        raise Unavailable(f"Node '{services.name}' is not ready: {reason}.", ready=False)
    raft = services.raft()
    return json_response(ReadyView(True, services.name, raft.leader, services.state().index))


async def get_diagnosis(call: Call, query: Query) -> web.StreamResponse:
    """Check the cluster for problems and suggest remedies, from this node's view. This works without a leader."""
    node = call.services
    facts = (node.state(), node.observed(), node.raft(), node.differing())
    return json_response(
        diagnosis(*facts, name=node.name, now=call.now, caught_up=node.caught_up())
    )


async def get_metrics(call: Call, query: Query) -> web.StreamResponse:
    """Return metrics in the Prometheus text format. Metrics that span all projects require a role in all of them."""
    body = await call.shared.telemetry.exposition(call.services, call.caller)
    return web.Response(body=body, headers={"Content-Type": EXPOSITION_TYPE})


async def get_openapi(call: Call, query: Query) -> web.StreamResponse:
    """Return the OpenAPI 3.1 document of this API."""
    response = web.Response(body=call.shared.openapi, content_type="application/json")
    response.enable_compression()  # the dashboard loads it to build its submit form
    return response


async def get_problem(call: Call, query: Query) -> web.StreamResponse:
    """Explain an error type. The ``type`` of every problem document links here."""
    slug = call.request.match_info["slug"]
    known = problems.explanations()
    if slug not in known:
        raise NotFound(f"There is no problem type '{slug[:100]}'; there are: {', '.join(known)}.")
    return json_response(known[slug])


ROUTES = (
    Route(
        method="GET",
        path="/health",
        name="getHealth",
        summary="Check the health of this process",
        tag="operations",
        access=Access.PUBLIC,
        handler=get_health,
        responses=(ResponseSpec(200, "Health", HealthView),),
        gated=False,
        rate_limited=False,
    ),
    Route(
        method="GET",
        path="/ready",
        name="getReady",
        summary="Check that this node has a leader, has applied the log and can write to its disks",
        tag="operations",
        access=Access.PUBLIC,
        handler=get_ready,
        query=ReadyQuery,
        responses=(ResponseSpec(200, "Ready", ReadyView),),
        errors=(Unavailable,),
        gated=False,
        rate_limited=False,
    ),
    Route(
        method="GET",
        path="/api/cluster/diagnosis",
        name="getDiagnosis",
        summary="Diagnose the cluster and suggest fixes",
        tag="operations",
        access=Access.CLUSTER_ADMIN,
        handler=get_diagnosis,
        responses=(ResponseSpec(200, "Findings by check", Diagnosis),),
        probe=True,
        stale_ok=True,
    ),
    Route(
        method="GET",
        path="/metrics",
        name="getPrometheus",
        summary="Get metrics in the Prometheus text format",
        tag="operations",
        access=Access.READ,
        handler=get_metrics,
        responses=(ResponseSpec(200, "Metrics", content_type="text/plain"),),
        gated=False,
        probe=True,
        stale_ok=True,
    ),
    Route(
        method="GET",
        path="/openapi.json",
        name="getOpenapi",
        summary="Get this OpenAPI document",
        tag="operations",
        access=Access.PUBLIC,
        handler=get_openapi,
        responses=(ResponseSpec(200, "OpenAPI 3.1"),),
    ),
    Route(
        method="GET",
        path="/problems/{slug}",
        name="getProblem",
        summary="Describe a problem type",
        tag="operations",
        access=Access.PUBLIC,
        handler=get_problem,
        responses=(ResponseSpec(200, "Explanation", problems.Explanation),),
    ),
)
