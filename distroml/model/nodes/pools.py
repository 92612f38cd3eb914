"""Autoscaling pools: sets of identical hosts that the leader creates and terminates through a provider."""

from __future__ import annotations

import re
from collections.abc import Mapping
from enum import StrEnum
from typing import Annotated, Final

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from distroml.model.nodes.gpus import MAX_GPUS
from distroml.model.nodes.inventory import Inventory

POOL_LABEL: Final = "pool"
"""The label that every host of a pool has, with the pool's name as its value."""
NAME_PATTERN: Final = r"[a-z]([a-z0-9-]{0,30}[a-z0-9])?"
"""The pattern of pool names. With a host's suffix appended, they are valid machine names in any cloud."""
MAX_POOLS: Final = 64
MAX_HOSTS: Final = 1000
"""The maximum number of hosts per pool."""
MAX_FORMER: Final = 256
"""The number of terminated hosts whose names a pool retains."""
SUFFIX_DIGITS: Final = 8
"""The number of hexadecimal digits in a host's name, which has the form ``<pool>-<digits>``."""
BROKE_EARLY: Final = "a new host broke"
"""The prefix of ``Pool.failure`` when a host broke soon after joining.

In that case, another host joining does not reset the pool's failure count.
"""
LATER_RESULTS: Final = "results from after the backup"
"""The ``only_copy`` of a host that has not joined since a restore, so that nobody knows what it has."""


class HostStatus(StrEnum):
    """The lifecycle status of a pool's host.

    REQUESTED: the provider has not confirmed the host. STARTING: its node is not ready yet. DRAINING: it gets no ranks,
    and its data is being copied. TERMINATING: it is being shut down irreversibly. TERMINATED: its node has yet to be
    removed.
    """

    REQUESTED = "REQUESTED"
    STARTING = "STARTING"
    RUNNING = "RUNNING"
    DRAINING = "DRAINING"
    TERMINATING = "TERMINATING"
    TERMINATED = "TERMINATED"


_S = HostStatus
COMING: Final = frozenset({_S.REQUESTED, _S.STARTING})
GOING: Final = frozenset({_S.TERMINATING, _S.TERMINATED})
TRANSITIONS: Final[dict[HostStatus, frozenset[HostStatus]]] = {
    _S.REQUESTED: frozenset({_S.STARTING, _S.RUNNING, _S.DRAINING, _S.TERMINATING}),
    _S.STARTING: frozenset({_S.RUNNING, _S.DRAINING, _S.TERMINATING}),
    _S.RUNNING: frozenset({_S.DRAINING, _S.TERMINATING}),
    _S.DRAINING: frozenset({_S.RUNNING, _S.TERMINATING}),
    _S.TERMINATING: frozenset({_S.TERMINATED}),
    _S.TERMINATED: frozenset({_S.TERMINATING}),
}


class PoolHost(Struct, frozen=True, gc=False, kw_only=True):
    """A host that a pool has asked for. Its node has the same name."""

    status: HostStatus = HostStatus.REQUESTED
    reason: str = ""
    changed_at: float = 0.0
    changed_index: int = 0
    """The time and log index of the last status change."""
    requested_index: int = 0
    provider_id: str = ""
    only_copy: str = ""
    """The data that might exist only on this host, such as ``checkpoints``.

    The host is not terminated while this is set.
    """
    drained_by_request: bool = False
    """Whether an operator drained the host before the pool did. The pool then does not undrain it for a job."""


class PoolSettings(Struct, frozen=True, gc=False, kw_only=True):
    """The settings of a pool that administrators choose. ``PoolPatch`` documents the fields."""

    min_hosts: int = 0
    max_hosts: int = 0
    slots: int = 1
    gpus: int = 0
    gpu_model: str = ""
    labels: dict[str, str] = {}
    priority: int = 0
    grow_after_s: float = 10.0
    idle_after_s: float = 300.0
    join_timeout_s: float = 900.0

    @property
    def shape(self) -> tuple[object, ...]:
        return self.slots, self.gpus, self.gpu_model, self.labels


class PoolPatch(Struct, frozen=True, gc=False, kw_only=True, forbid_unknown_fields=True):
    """Changes to a pool's settings. Omitted fields stay unchanged; a new pool needs max_hosts and slots."""

    min_hosts: Annotated[int, Meta(ge=0, le=MAX_HOSTS)] | UnsetType = UNSET
    max_hosts: Annotated[int, Meta(ge=0, le=MAX_HOSTS)] | UnsetType = UNSET
    slots: Annotated[int, Meta(ge=1, le=1024, description="slots per host")] | UnsetType = UNSET
    gpus: Annotated[int, Meta(ge=0, le=MAX_GPUS, description="GPUs per host")] | UnsetType = UNSET
    gpu_model: Annotated[str, Meta(max_length=100)] | UnsetType = UNSET
    labels: dict[str, str] | UnsetType = UNSET
    priority: (
        Annotated[
            int, Meta(ge=-1000, le=1000, description="pools with a higher priority grow first")
        ]
        | UnsetType
    ) = UNSET
    grow_after_s: (
        Annotated[
            float,
            Meta(
                ge=0, le=86_400, description="how long slots must be missing before the pool grows"
            ),
        ]
        | UnsetType
    ) = UNSET
    idle_after_s: (
        Annotated[
            float,
            Meta(
                ge=1,
                le=30 * 86_400,
                description="how long a host must be idle before it is removed",
            ),
        ]
        | UnsetType
    ) = UNSET
    join_timeout_s: (
        Annotated[
            float, Meta(ge=1, le=86_400, description="how long to wait for a new or lost host")
        ]
        | UnsetType
    ) = UNSET


class Sample(Struct, frozen=True, gc=False, kw_only=True):
    """The observed resources of one of a pool's hosts.

    Without them, an empty pool would grow repeatedly for a job that its hosts cannot run.
    """

    slots: int
    gpus: int
    gpu_model: str
    inventory: Inventory


class Pool(Struct, frozen=True, gc=False, kw_only=True):
    """A pool with its hosts."""

    name: str
    settings: PoolSettings
    hosts: dict[str, PoolHost] = {}
    former: tuple[str, ...] = ()
    """The names of terminated hosts, oldest first. A delayed provider call may still create one of them."""
    set_index: int = 0
    """The log index at which the settings were last set."""
    changed_index: int = 0
    """The log index at which the settings were last set or hosts were last requested."""
    shaped_index: int = 0
    """The log index of the last change to ``settings.shape``. Hosts requested earlier may have another shape."""
    sample: Sample | None = None
    failures: int = 0
    """The number of consecutive failures to bring up hosts."""
    failure: str = ""
    """The reason for the last of those failures."""
    backing_off: bool = False
    trouble: str = ""
    """Why calls of the provider fail."""
    strays: tuple[str, ...] = ()
    """Some hosts that the provider lists and the pool does not know. They are left alone."""
    removing: bool = False
    """Whether the pool is removed once it has no hosts."""
    created_index: int = 0
    adopted_index: int = 0
    """The log index at which the pool last adopted the hosts that its provider listed after a restore."""

    @property
    def size(self) -> int:
        """The number of hosts that may exist, and so count against the pool's limit."""
        return sum(host.status is not HostStatus.TERMINATED for host in self.hosts.values())

    @property
    def limits(self) -> tuple[int, int]:
        """The minimum and maximum number of hosts, both 0 while the pool is being removed."""
        return (0, 0) if self.removing else (self.settings.min_hosts, self.settings.max_hosts)

    @property
    def labels(self) -> dict[str, str]:
        """The labels with which the pool's hosts are started."""
        return {POOL_LABEL: self.name, **self.settings.labels}

    def having(self, *statuses: HostStatus) -> list[str]:
        """Return the names of the hosts that have one of ``statuses``, oldest first."""
        return [name for name, host in self.hosts.items() if host.status in statuses]


def is_host_name(pool: str, name: str) -> bool:
    """Return whether ``name`` has the form of the host names that ``pool`` generates."""
    return bool(re.fullmatch(f"{re.escape(pool)}-[0-9a-f]{{{SUFFIX_DIGITS}}}", name))


def owning_pool(pools: Mapping[str, Pool], node: str) -> Pool | None:
    """Find the pool that has this node among its hosts."""
    pool = pools.get(node.rpartition("-")[0])
    return pool if pool and node in pool.hosts else None


def is_drained_by_pool(pools: Mapping[str, Pool], node: str) -> bool:
    """Return whether a pool is draining this node in order to terminate its host."""
    pool = owning_pool(pools, node)
    return pool is not None and pool.hosts[node].status in (_S.DRAINING, *GOING)


def with_host_given_up(pool: Pool, name: str, at: float, index: int) -> Pool:
    """Return the pool with a host marked for termination at an operator's request, even if data is lost with it."""
    host = pool.hosts[name]
    if host.status is _S.TERMINATED:
        return pool
    host = replace(
        host,
        status=_S.TERMINATING,
        reason="its node was removed by request",
        only_copy="",
        changed_at=at,
        changed_index=index,
    )
    return replace(pool, hosts=pool.hosts | {name: host})


def terminating_pool(pools: Mapping[str, Pool], node: str) -> str | None:
    """Return the name of the pool that is terminating or has terminated this node's host, or None."""
    pool = pools.get(node.rpartition("-")[0])
    if pool is None:
        return None
    host = pool.hosts.get(node)
    return pool.name if (host.status in GOING if host else node in pool.former) else None
