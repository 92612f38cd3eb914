"""Commands about nodes and the cluster as a whole."""

from __future__ import annotations

from distroml.model import (
    NodeStatus,
)
from distroml.model.commands.base import Command, Requested
from distroml.model.nodes.locations import Location


class RegisterNode(Command, frozen=True, gc=False, kw_only=True):
    """Register a node whose agent has started.

    A higher incarnation replaces the earlier one and its deduplication table.
    """

    name: str
    incarnation: int
    http: str
    slots: int
    workers_since: int = 0
    """The incarnation whose agent spawned the node's surviving workers, or 0 if there are none."""
    labels: dict[str, str] = {}
    """See ``Node.labels``. They also give the node its location, which saves a ``LocateNode``."""


class SetNodeStatus(Requested, frozen=True, gc=False, kw_only=True):
    """Change a node's status. Proposed by the coordinator, by the node on SIGTERM, or by a client
    that drains it."""

    name: str
    incarnation: int
    status: NodeStatus
    reason: str
    drained: bool | None = None
    """True to drain the node, False to undrain it, None for no change. A node that is gone stays gone."""
    deadline: float | None = None
    """The deadline of a drain; see ``Node.drain_deadline``. An existing earlier deadline takes precedence."""


class LocateNode(Command, frozen=True, gc=False, kw_only=True):
    """Update a node's recorded location to match its labels. Proposed by the coordinator."""

    name: str
    incarnation: int
    location: Location
    reason: str


class RemoveNode(Requested, frozen=True, gc=False, kw_only=True):
    """Remove a node that is gone. The state does not list the voters, so the proposer must check that it is not one."""

    name: str


class RaiseLevel(Requested, frozen=True, gc=False, kw_only=True):
    """Raise the cluster's level once all nodes support ``level``, which enables that level's features.

    This is the only command that precedes its own level. Nodes that do not know the level stop applying the log here.
    """

    level: int


class TransferLeadership(Requested, frozen=True, gc=False, kw_only=True):
    """Record a leadership transfer in the audit trail. Raft performs the transfer itself outside the log."""

    name: str


class IdentifyCluster(Command, frozen=True, gc=False, kw_only=True):
    """Give the cluster a uid, unless it has one."""

    uid: str


class EraseRun(Requested, frozen=True, gc=False, kw_only=True):
    """Record in the audit trail that a removed run is about to be deleted from the database."""

    job_id: str
    project: str


ClusterCommand = (
    IdentifyCluster
    | EraseRun
    | RegisterNode
    | SetNodeStatus
    | LocateNode
    | RemoveNode
    | RaiseLevel
    | TransferLeadership
)
