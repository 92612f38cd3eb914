"""Routes that show the progress of a rolling upgrade and finish it."""

from __future__ import annotations

from aiohttp import web

from distroml.errors import Conflict
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import propose_or_raise
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views.upgrade import ClusterView, cluster_view
from distroml.model.commands import RaiseLevel


def _view(call: Call) -> ClusterView:
    services = call.services
    return cluster_view(
        services.state(), services.observed(), services.raft(), services.differing()
    )


async def get_cluster(call: Call, query: Read) -> web.StreamResponse:
    """Return the cluster's feature level, the level that each node supports, and whether an upgrade can finish."""
    return json_response(_view(call))


async def finish(call: Call, query: Query) -> web.StreamResponse:
    """Finish a rolling upgrade by raising the cluster's feature level, which enables the new features.

    This cannot be undone. The response is 409 while a node is not ready. Repeating the request has no effect.
    """
    await limits.require_empty_body(call.request, call.settings)
    view = _view(call)
    if view.level == view.newest_level:
        return json_response(view)
    if not view.can_finish:
        blockers = "; ".join(
            f"{node.name}: {node.holds_back}" for node in view.nodes if node.holds_back
        )
        raise Conflict(f"The upgrade cannot be finished yet. {blockers}.")
    await propose_or_raise(call, RaiseLevel(level=view.newest_level))
    return json_response(_view(call))


_ANSWERS = (ResponseSpec(200, "The level of the cluster and of each node", ClusterView),)

ROUTES = (
    Route(
        method="GET",
        path="/api/cluster",
        name="getCluster",
        summary="Get the cluster's level and the newest level that each node supports",
        tag="cluster",
        access=Access.READ,
        handler=get_cluster,
        stale_ok=True,
        query=Read,
        responses=_ANSWERS,
    ),
    Route(
        method="POST",
        path="/api/cluster/upgrade",
        name="finishUpgrade",
        summary="Finish an upgrade, enabling the features that all nodes support",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=finish,
        responses=_ANSWERS,
        errors=(Conflict,),
        proposes=True,
    ),
)
