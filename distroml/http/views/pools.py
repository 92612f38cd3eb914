"""API representations of autoscaling pools and their hosts."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta, Struct

from distroml.consensus.state import ClusterState
from distroml.http.views.jobs import Timestamp, timestamp
from distroml.http.views.pool_problems import PoolProblem, problems_of
from distroml.model.nodes.pools import HostStatus, Pool, PoolSettings


class PoolHostView(Struct, frozen=True, kw_only=True):
    """A host of a pool. Its node has the same name."""

    name: str
    status: HostStatus
    reason: str
    changed_at: Timestamp
    provider_id: str
    only_copy: Annotated[
        str,
        Meta(
            description="data that may exist only on this host and blocks its termination, such as checkpoints"
        ),
    ]


class PoolView(Struct, frozen=True, kw_only=True):
    """An autoscaling pool with its settings, its problems and its hosts, oldest first."""

    name: str
    settings: PoolSettings
    hosts: list[PoolHostView]
    removing: Annotated[
        bool, Meta(description="whether the pool will be removed once its hosts are terminated")
    ]
    backing_off: Annotated[
        bool, Meta(description="whether the pool has temporarily stopped requesting hosts")
    ]
    failures: Annotated[
        int, Meta(description="failed attempts to add hosts since a host last joined")
    ]
    failure: Annotated[str, Meta(description="reason for the latest failed attempt")]
    trouble: Annotated[str, Meta(description="why the provider cannot be called, or fails")]
    strays: Annotated[
        tuple[str, ...],
        Meta(
            description="hosts that the provider lists but the pool does not track; they are never terminated"
        ),
    ]
    problems: list[PoolProblem]


class PoolList(Struct, frozen=True):
    """All autoscaling pools, sorted by name."""

    pools: list[PoolView]


def pool_view(state: ClusterState, pool: Pool, now: float) -> PoolView:
    return PoolView(
        name=pool.name,
        settings=pool.settings,
        hosts=[
            PoolHostView(
                name=name,
                status=host.status,
                reason=host.reason,
                changed_at=timestamp(host.changed_at),
                provider_id=host.provider_id,
                only_copy=host.only_copy,
            )
            for name, host in pool.hosts.items()
        ],
        removing=pool.removing,
        backing_off=pool.backing_off,
        failures=pool.failures,
        failure=pool.failure,
        trouble=pool.trouble,
        strays=pool.strays,
        problems=list(problems_of(state, pool, now)),
    )
