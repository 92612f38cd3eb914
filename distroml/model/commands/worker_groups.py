"""Commands about groups of workers that others start.

What workers send may be repeated as it is, so it needs no idempotency key. It stays out of the audit trail, which one
training loop would fill.
"""

from __future__ import annotations

from distroml.model.commands.base import Command, Write
from distroml.model.worker_groups import ExternalWorker, RankFile, Rule


class RegisterWorker(Command, frozen=True, gc=False, kw_only=True):
    """A process takes a rank. The first one makes the group."""

    project: str
    group: str
    rank: int
    world_size: int
    worker: ExternalWorker
    previous_session: str | None = None
    """Of the same process, if it registers again."""
    damaged_step: int | None = None
    """A checkpoint that it cannot read. If that is still the newest, the group goes back to the one before."""


class FromWorker(Command, frozen=True, gc=False, kw_only=True):
    """What a registered process sends."""

    project: str
    group: str
    rank: int
    session: str


class ArriveAtRound(FromWorker, frozen=True, gc=False, kw_only=True):
    """A rank has reached a barrier, or proposes a value."""

    round: int
    name: str
    rule: Rule | None = None
    value: str = ""
    """JSON."""


class ReportRankFile(FromWorker, frozen=True, gc=False, kw_only=True):
    """A rank's part of a checkpoint is durable. The last report commits the checkpoint."""

    step: int
    file: RankFile


class LeaveGroup(FromWorker, frozen=True, gc=False, kw_only=True):
    """A process ends."""


class ExpireWorkers(Command, frozen=True, gc=False, kw_only=True):
    """The leader has had no heartbeat of these sessions for too long."""

    project: str
    group: str
    sessions: dict[int, str]
    """By rank."""


class RemoveWorkerGroup(Write, frozen=True, gc=False, kw_only=True):
    """Delete a group that has no live worker."""

    project: str
    group: str
    if_changed_at: float | None = None
    """Only if nothing has happened in it since."""


WorkerGroupCommand = (
    RegisterWorker | ArriveAtRound | ReportRankFile | LeaveGroup | ExpireWorkers | RemoveWorkerGroup
)
