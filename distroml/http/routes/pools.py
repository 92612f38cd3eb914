"""Autoscaling routes: the forecast of missing and idle slots, and the host pools that are scaled by it."""

from __future__ import annotations

import re
from typing import Annotated

from aiohttp import web
from msgspec import UNSET, Meta

from distroml.common.text.quantities import first_of
from distroml.errors import ConfigError, Conflict, InvalidRequest, NotBuilt, NotFound
from distroml.http.handling.table import Access, Call, ResponseSpec, Route, json_response
from distroml.http.handling.writes import body_as, propose_or_raise, replay_headers, write_fields
from distroml.http.server import limits
from distroml.http.server.limits import Query, Read
from distroml.http.views.pools import PoolList, PoolView, pool_view
from distroml.model.commands.pools import RemovePool, SetPool
from distroml.model.nodes.pools import MAX_HOSTS, NAME_PATTERN, POOL_LABEL, Pool, PoolPatch
from distroml.runtime.coordinator.autoscaling.forecast import Forecast
from distroml.runtime.coordinator.autoscaling.supply import ExternalPool
from distroml.spec.node_labels import parse_labels

MAX_NAMED = 20


class ForecastQuery(Read, frozen=True, kw_only=True):
    """Query parameters that describe externally scaled nodes, which the forecast then treats as a pool."""

    node_prefix: (
        Annotated[
            str,
            Meta(
                min_length=1,
                max_length=63,
                description="name prefix of the externally scaled nodes",
            ),
        ]
        | None
    ) = None
    node_slots: Annotated[int, Meta(ge=1, le=1024, description="slots of each new node")] | None = (
        None
    )
    max_nodes: Annotated[int, Meta(ge=0, le=10 * MAX_HOSTS)] | None = None


class RemovalQuery(Query, frozen=True, kw_only=True):
    """Query parameters for removing a pool."""

    force: Annotated[
        bool,
        Meta(description="remove the pool immediately; its hosts keep running as ordinary nodes"),
    ] = False


async def get_forecast(call: Call, query: ForecastQuery) -> web.StreamResponse:
    """Return which slots are missing or idle, and how many hosts each pool should add.

    In a large cluster the forecast may be a few seconds old, unless ``consistency`` is ``linearizable``. Set
    ``node_prefix``, ``node_slots`` and ``max_nodes`` together to treat nodes that you scale yourself as a pool.
    """
    fresh = query.consistency == "linearizable"
    result = await call.services.forecaster.get(_external(call, query), fresh=fresh)
    return json_response(result.forecast)


def _external(call: Call, query: ForecastQuery) -> ExternalPool | None:
    prefix, slots, max_nodes = query.node_prefix, query.node_slots, query.max_nodes
    if prefix is None and slots is None and max_nodes is None:
        return None
    if prefix is None or slots is None or max_nodes is None:
        field = "node_prefix" if prefix is None else "node_slots" if slots is None else "max_nodes"
        raise InvalidRequest(
            f"{field} is missing: node_prefix, node_slots and max_nodes go together.", field=field
        )
    if prefix in call.services.state().pools:
        raise InvalidRequest(
            f"node_prefix: '{prefix}' is a pool, which the cluster scales itself.",
            field="node_prefix",
        )
    return ExternalPool(prefix, slots, max_nodes)


async def list_pools(call: Call, query: Read) -> web.StreamResponse:
    """List the autoscaling pools with their settings and hosts, sorted by name."""
    pools = call.services.state().pools
    return json_response(PoolList([_view(call, pools[name]) for name in sorted(pools)]))


async def get_pool(call: Call, query: Read) -> web.StreamResponse:
    """Return an autoscaling pool with its settings and hosts."""
    return json_response(_view(call, _pool(call)))


async def set_pool(call: Call, query: Query) -> web.StreamResponse:
    """Create an autoscaling pool, or update one. Settings that the body omits are unchanged."""
    patch, name = await body_as(call, PoolPatch), call.request.match_info["pool"]
    if not re.fullmatch(NAME_PATTERN, name):
        raise InvalidRequest(
            f"'{name[:100]}' cannot name a pool: use up to 32 lowercase letters, digits and '-', beginning with a letter.",
            field="pool",
        )
    if patch.labels is not UNSET:
        _check_labels(name, patch.labels)
    outcome = await propose_or_raise(
        call, SetPool(**write_fields(call, patch), name=name, patch=patch)
    )
    response = json_response(_view(call, _pool(call)))
    response.headers.update(replay_headers(outcome))
    return response


async def remove_pool(call: Call, query: RemovalQuery) -> web.StreamResponse:
    """Remove an autoscaling pool.

    Its hosts are terminated as they become idle, and the pool stays listed until then. With ``force``, the pool is
    removed immediately and its hosts become ordinary nodes.
    """
    await limits.require_empty_body(call.request, call.settings)
    name = call.request.match_info["pool"][:100]
    outcome = await propose_or_raise(
        call, RemovePool(**write_fields(call), name=name, force=query.force)
    )
    response = await list_pools(call, Read())
    response.headers.update(replay_headers(outcome))
    return response


def _view(call: Call, pool: Pool) -> PoolView:
    return pool_view(call.services.state(), pool, call.now)


def _pool(call: Call) -> Pool:
    name, pools = call.request.match_info["pool"], call.services.state().pools
    if name not in pools:
        known = first_of(sorted(pools), MAX_NAMED) or "none"
        raise NotFound(f"There is no pool '{name[:100]}'; there are: {known}.")
    return pools[name]


def _check_labels(name: str, labels: dict[str, str]) -> None:
    if POOL_LABEL in labels:
        raise InvalidRequest(
            f"labels: '{POOL_LABEL}' cannot be set; it is always the pool's name.", field="labels"
        )
    try:
        parse_labels({POOL_LABEL: name, **labels})
    except ConfigError as error:
        raise InvalidRequest(error.detail, field="labels") from None


ROUTES = (
    Route(
        method="GET",
        path="/api/cluster/forecast",
        name="getForecast",
        summary="Forecast missing and idle slots, and the hosts that pools should add",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=get_forecast,
        query=ForecastQuery,
        responses=(ResponseSpec(200, "The forecast", Forecast),),
    ),
    Route(
        method="GET",
        path="/api/cluster/pools",
        name="listPools",
        summary="List autoscaling pools",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=list_pools,
        query=Read,
        responses=(ResponseSpec(200, "The pools", PoolList),),
    ),
    Route(
        method="GET",
        path="/api/cluster/pools/{pool}",
        name="getPool",
        summary="Get a pool with its hosts",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=get_pool,
        query=Read,
        responses=(ResponseSpec(200, "The pool", PoolView),),
        errors=(NotFound,),
    ),
    Route(
        method="PUT",
        path="/api/cluster/pools/{pool}",
        name="setPool",
        summary="Create a pool, or change some of its settings",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=set_pool,
        body=PoolPatch,
        write=True,
        responses=(ResponseSpec(200, "The pool", PoolView),),
        errors=(NotFound, Conflict, NotBuilt),
    ),
    Route(
        method="DELETE",
        path="/api/cluster/pools/{pool}",
        name="removePool",
        summary="Remove a pool once its hosts are idle and terminated",
        tag="cluster",
        access=Access.CLUSTER_ADMIN,
        handler=remove_pool,
        query=RemovalQuery,
        write=True,
        responses=(
            ResponseSpec(200, "The pools, including this one while it still has hosts", PoolList),
        ),
        errors=(NotFound, NotBuilt),
    ),
)
