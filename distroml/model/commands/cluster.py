"""Commands about nodes and the cluster as a whole."""

from __future__ import annotations

from distroml.model import (
    NodeStatus,
)
from distroml.model.commands.base import Command, Requested
from distroml.model.nodes.locations import Location


class RegisterNode(Command, frozen=True, gc=False, kw_only=True):
    """An agent came up. A higher incarnation supersedes the earlier one and ends its duplicates table."""

    name: str
    incarnation: int
    http: str
    slots: int
    workers_since: int = 0
    """The incarnation whose agent spawned the workers that still run there; 0: there are none."""


class SetNodeStatus(Requested, frozen=True, gc=False, kw_only=True):
    """Change a node's status. Proposed by the coordinator, by the node on SIGTERM, or by a client
    that drains it."""

    name: str
    incarnation: int
    status: NodeStatus
    reason: str
    drained: bool | None = None
    """A client's drain or undrain request; None: unchanged. It does not revive a node that
    is gone."""
    deadline: float | None = None
    """Of a drain: see ``Node.drain_deadline``. An earlier one stays."""


class LocateNode(Command, frozen=True, gc=False, kw_only=True):
    """A node's labels say that it stands elsewhere than the log does. Proposed by the coordinator."""

    name: str
    incarnation: int
    location: Location
    reason: str


class RemoveNode(Requested, frozen=True, gc=False, kw_only=True):
    """Forget a node that is gone. The state does not know who votes, so its proposer checks that it is no voter."""

    name: str


class RaiseLevel(Requested, frozen=True, gc=False, kw_only=True):
    """All nodes know what ``levels`` lists up to ``level``: it may be used from here on.

    The one command that comes before its own level. Nodes that do not know the level stop at it.
    """

    level: int


class TransferLeadership(Requested, frozen=True, gc=False, kw_only=True):
    """Leadership was handed to a node. Raft does that outside the log; this is only for the audit trail."""

    name: str


class IdentifyCluster(Command, frozen=True, gc=False, kw_only=True):
    """Give the cluster a uid, unless it has one."""

    uid: str


class EraseRun(Requested, frozen=True, gc=False, kw_only=True):
    """A removed run is about to be deleted from the database; this is only for the audit trail."""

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
