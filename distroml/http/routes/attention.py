"""The route that lists the problems of jobs and of the cluster that need attention."""

from __future__ import annotations

import asyncio
from typing import Annotated

from aiohttp import web
from msgspec import Meta

from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.server.limits import Read
from distroml.http.views import attention as views
from distroml.http.views.diagnosis import Diagnosis, diagnosis
from distroml.model.accounts import ALL_PROJECTS, Role


class AttentionQuery(Read, frozen=True, kw_only=True):
    """Query parameters of ``GET /api/attention``."""

    failed_within_s: Annotated[
        int,
        Meta(
            ge=0,
            le=366 * 86_400,
            description="omit jobs that failed more than this many seconds ago",
        ),
    ] = 86_400


async def diagnosis_for(call: Call) -> Diagnosis | None:
    """Return the cluster's diagnosis, or None unless the caller is a cluster admin.

    The diagnosis examines every GPU, so it runs in a thread.
    """
    if not call.caller.may(Role.ADMIN, ALL_PROJECTS):
        return None
    node = call.services
    facts = (node.state(), dict(node.observed()), node.raft(), dict(node.differing()))
    return await asyncio.to_thread(
        diagnosis, *facts, name=node.name, now=call.now, caught_up=node.caught_up()
    )


async def get_attention(call: Call, query: AttentionQuery) -> web.StreamResponse:
    """List the problems that need attention, errors first.

    The list includes jobs that have failed or make no progress. Cluster admins also get the findings of the cluster's
    diagnosis.
    """
    report = await diagnosis_for(call)
    state, observed, now = call.services.state(), dict(call.services.observed()), call.now

    def listed() -> views.AttentionList:
        cluster = (
            views.of_cluster(report, state, now)
            if report
            else views.of_nodes_for_member(state, call.caller)
        )
        jobs = views.of_jobs(state, observed, now=now, failed_within_s=query.failed_within_s)
        return views.attention_list([*cluster, *jobs], cluster_checked=report is not None)

    return json_response(await asyncio.to_thread(listed))


ROUTES = (
    Route(
        method="GET",
        path="/api/attention",
        name="getAttention",
        summary="List problems that need attention, with suggested fixes",
        tag="cluster",
        access=Access.READ,
        handler=get_attention,
        query=AttentionQuery,
        responses=(ResponseSpec(200, "The problems, errors first", views.AttentionList),),
    ),
)
