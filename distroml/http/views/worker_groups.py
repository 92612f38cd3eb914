"""Request and response types for external workers. A session id is revealed only to its own worker."""

from __future__ import annotations

from typing import Annotated, Any

from msgspec import Meta, Struct
from msgspec.structs import asdict

from distroml.http.views.jobs import timestamp
from distroml.model.worker_groups import (
    HEARTBEAT_TIMEOUT_S,
    MAX_STEP,
    MAX_WORLD_SIZE,
    GroupCheckpoint,
    Rule,
    WorkerGroup,
    WorkerStatus,
)
from distroml.runtime.datasets.order.shards import DataShard, Natural

Rank = Annotated[int, Meta(ge=0, lt=MAX_WORLD_SIZE)]
WorldSize = Annotated[int, Meta(ge=1, le=MAX_WORLD_SIZE)]
Session = Annotated[str, Meta(min_length=1, max_length=64)]
Step = Annotated[int, Meta(ge=0, le=MAX_STEP)]
Label = Annotated[str, Meta(min_length=1, max_length=128)]


class RegistrationRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """A request to register a process for a rank in a group.

    Choose a random `session` to make the request safe to retry. A process that registers again passes its
    `previous_session`, and is rejected if another process has replaced it. If `damaged_step` is the step of the newest
    checkpoint, the group rolls back to the previous checkpoint in a new generation.
    """

    worker_id: Label
    rank: Rank
    world_size: WorldSize
    ip: Annotated[
        str, Meta(max_length=253, description="address at which other workers reach this one")
    ] = ""
    port: Annotated[int, Meta(ge=0, le=65535)] = 0
    heartbeat_timeout_s: Annotated[float, Meta(ge=1, le=3600)] = HEARTBEAT_TIMEOUT_S
    session: Session | None = None
    previous_session: Session | None = None
    damaged_step: Step | None = None


class WorkerRequest(Struct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    """The identity of the calling worker: the rank and session that its registration returned."""

    rank: Rank
    session: Session


class WaitingRequest(WorkerRequest, frozen=True, kw_only=True):
    """A long-polling request that a worker repeats until all ranks have sent it."""

    wait_s: Annotated[
        float, Meta(ge=0, le=30, description="maximum seconds to wait before responding")
    ] = 5.0


class BarrierRequest(WaitingRequest, frozen=True, kw_only=True):
    """A rank's arrival at a barrier. `round` counts its barriers and agreements since it registered, from 0."""

    name: Label
    round: Natural


class AgreementRequest(BarrierRequest, frozen=True, kw_only=True):
    """A rank's proposed value in an agreement.

    Depending on `rule`, all ranks get the first value proposed, the list of all values by rank, the minimum or the
    maximum.
    """

    value: Any
    rule: Rule = "first"


class RankFileRequest(WaitingRequest, frozen=True, kw_only=True):
    """A rank's report that its file of a checkpoint is durably stored."""

    step: Step
    path: Annotated[str, Meta(min_length=1, max_length=512)]
    sha256: Annotated[str, Meta(pattern=r"^[0-9a-f]{64}\Z")]
    size_bytes: Natural


class RegistrationView(Struct, frozen=True, kw_only=True):
    """A registered worker's rank, session and generation, and the step to resume from."""

    project: str
    group: str
    rank: int
    session: str
    generation: int
    checkpoint_step: int | None


class HeartbeatView(Struct, frozen=True, kw_only=True):
    """Confirmation that the worker is still in its generation. `lost` lists the ranks that died or left."""

    generation: int
    lost: list[int]


class WaitView(Struct, frozen=True, kw_only=True):
    """The status of a barrier, agreement or checkpoint. Repeat the request until `done` is true.

    `missing` lists the ranks that have not arrived. `value` is the agreed value, or the rank's committed file.
    """

    done: bool
    missing: list[int] = []
    value: Any = None


class ExternalWorkerView(Struct, frozen=True, kw_only=True):
    """The last process that registered for a rank. `member` is true if it belongs to the current generation."""

    rank: int
    worker_id: str
    status: WorkerStatus
    member: bool
    ip: str
    port: int
    registered_by: str


class RankFileView(Struct, frozen=True, kw_only=True):
    """One rank's part of a checkpoint."""

    rank: int
    path: str
    sha256: str
    size_bytes: int


class GroupCheckpointView(Struct, frozen=True, kw_only=True):
    """A checkpoint that all ranks have reported."""

    step: int
    world_size: int
    files: list[RankFileView]


class WorkerGroupRow(Struct, frozen=True, kw_only=True):
    """A summary of a group of external workers."""

    project: str
    name: str
    world_size: int
    alive: int
    generation: int
    checkpoint_step: int | None
    changed_at: str


class WorkerGroupList(Struct, frozen=True, kw_only=True):
    """A project's groups of external workers, sorted by name."""

    groups: list[WorkerGroupRow]


class WorkerGroupView(WorkerGroupRow, frozen=True, kw_only=True):
    """A group of external workers, with its members, its checkpoints and the ranks that it is waiting for."""

    reason: str
    rounds: int
    waiting_at: str | None
    missing: list[int]
    workers: list[ExternalWorkerView]
    checkpoint: GroupCheckpointView | None
    previous_checkpoint: GroupCheckpointView | None


class DataShardPage(Struct, frozen=True, kw_only=True):
    """A page of a rank's data shards, in reading order. `total` counts the shards on all pages."""

    shards: list[DataShard]
    total: int
    next_offset: int | None


def group_row(group: WorkerGroup) -> WorkerGroupRow:
    """Build the summary of a worker group that lists show."""
    return WorkerGroupRow(
        project=group.project,
        name=group.name,
        world_size=group.world_size,
        alive=sum(worker.status is WorkerStatus.ALIVE for worker in group.workers.values()),
        generation=group.generation,
        checkpoint_step=group.checkpoint.step if group.checkpoint else None,
        changed_at=timestamp(group.changed_at),
    )


def group_view(group: WorkerGroup, only_rank: int | None) -> WorkerGroupView:
    """Build the detailed view of a worker group, with the workers and files of all ranks or of ``only_rank``."""
    waiting_at, missing = _waiting(group)
    vacant = set(group.vacant)
    workers = [
        ExternalWorkerView(
            rank=rank,
            worker_id=worker.worker_id,
            status=worker.status,
            member=rank not in vacant,
            ip=worker.ip,
            port=worker.port,
            registered_by=worker.registered_by,
        )
        for rank, worker in sorted(group.workers.items())
        if only_rank in (None, rank)
    ]
    return WorkerGroupView(
        **asdict(group_row(group)),
        reason=group.reason,
        rounds=group.rounds,
        waiting_at=waiting_at,
        missing=missing,
        workers=workers,
        checkpoint=_checkpoint(group.checkpoint, only_rank),
        previous_checkpoint=_checkpoint(group.previous_checkpoint, only_rank),
    )


def _waiting(group: WorkerGroup) -> tuple[str | None, list[int]]:
    if group.open_round is not None:
        return group.open_round.name, group.missing(group.open_round.values)
    if group.saving is not None:
        return f"checkpoint {group.saving.step}", group.missing(group.saving.files)
    return "registration" if group.vacant else None, list(group.vacant)


def _checkpoint(
    committed: GroupCheckpoint | None, only_rank: int | None
) -> GroupCheckpointView | None:
    if committed is None:
        return None
    files = [
        RankFileView(rank=rank, **asdict(file))
        for rank, file in sorted(committed.files.items())
        if only_rank in (None, rank)
    ]
    return GroupCheckpointView(step=committed.step, world_size=len(committed.files), files=files)
