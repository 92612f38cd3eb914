"""Commands about groups of workers that an external launcher starts.

The workers' commands are idempotent, so they need no idempotency key. They are not recorded in the audit trail, which
one training loop would fill.
"""

from __future__ import annotations

from distroml.model.commands.base import Command, Write
from distroml.model.worker_groups import ExternalWorker, RankFile, Rule


class RegisterWorker(Command, frozen=True, gc=False, kw_only=True):
    """Register a process for a rank. The first registration creates the group."""

    project: str
    group: str
    rank: int
    world_size: int
    worker: ExternalWorker
    previous_session: str | None = None
    """The process's earlier session, if it is registering again."""
    damaged_step: int | None = None
    """The step of a checkpoint that the process cannot read.

    If that checkpoint is still the newest, the group falls back to the previous one.
    """


class FromWorker(Command, frozen=True, gc=False, kw_only=True):
    """Base class of the commands that a registered worker sends."""

    project: str
    group: str
    rank: int
    session: str


class ArriveAtRound(FromWorker, frozen=True, gc=False, kw_only=True):
    """Record that a rank has reached a barrier or proposes a value."""

    round: int
    name: str
    rule: Rule | None = None
    value: str = ""
    """The proposed value, encoded as JSON."""


class ReportRankFile(FromWorker, frozen=True, gc=False, kw_only=True):
    """Record that a rank's part of a checkpoint is durable. The last rank's report commits the checkpoint."""

    step: int
    file: RankFile


class LeaveGroup(FromWorker, frozen=True, gc=False, kw_only=True):
    """Record that a worker is leaving its group."""


class ExpireWorkers(Command, frozen=True, gc=False, kw_only=True):
    """Expire the worker sessions whose heartbeats have timed out at the leader."""

    project: str
    group: str
    sessions: dict[int, str]
    """The expired sessions, by rank."""


class RemoveWorkerGroup(Write, frozen=True, gc=False, kw_only=True):
    """Delete a group that has no live worker."""

    project: str
    group: str
    if_changed_at: float | None = None
    """If set, the group is deleted only if it has not changed since this time."""


WorkerGroupCommand = (
    RegisterWorker | ArriveAtRound | ReportRankFile | LeaveGroup | ExpireWorkers | RemoveWorkerGroup
)
