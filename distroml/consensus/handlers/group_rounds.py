"""Collective operations of a worker group: barriers, agreements and checkpoints.

``arrive`` and ``report`` return the same group object if there is nothing to record. The API calls them before
proposing, so a waiting worker that repeats its request adds nothing to the log.
"""

from __future__ import annotations

from collections.abc import Container

from msgspec.structs import replace

from distroml.common.decoders import JsonDecoder
from distroml.consensus.handlers.change import Refused
from distroml.errors import UNDECODABLE
from distroml.model.commands.worker_groups import ArriveAtRound, ReportRankFile
from distroml.model.worker_groups import (
    MAX_ROUND_BYTES,
    MAX_VALUE_BYTES,
    ExternalWorker,
    GroupCheckpoint,
    Round,
    WorkerGroup,
    WorkerStatus,
)

MAX_NAMED = 8
"""The maximum number of lost workers named in one error message."""
_START_OVER = "Register again and resume from the newest checkpoint."
_number: JsonDecoder[int | float] = JsonDecoder(int | float)


def holder(group: WorkerGroup, rank: int, session: str) -> ExternalWorker:
    """Return the worker that holds ``rank``. Raises Refused unless it has this ``session``."""
    worker = group.workers.get(rank)
    if worker is not None and worker.session == session:
        return worker
    why = f"'{worker.worker_id}' has registered for it" if worker else group.reason
    raise Refused(
        "worker-fenced",
        f"This process does not hold rank {rank} of group '{group.name}': {why}. "
        "End it; if these are two runs, give each a group name of its own.",
    )


def check_member(group: WorkerGroup, rank: int, session: str) -> None:
    """Raise Refused unless the session is alive and belongs to the current generation."""
    worker = holder(group, rank, session)
    if worker.status is not WorkerStatus.ALIVE:
        raise _lost(group, _ending(rank, worker))
    if rank in group.vacant:
        raise _lost(group, f"generation {group.generation} began since {group.reason}")


def losses(group: WorkerGroup, arrived: Container[int] = ()) -> str:
    """Describe the members that are dead or that left before arriving; return "" if there are none."""
    lost = [
        rank
        for rank in group.lost
        if rank not in arrived or group.workers[rank].status is WorkerStatus.DEAD
    ]
    more = f" and {len(lost) - MAX_NAMED} more are lost" if len(lost) > MAX_NAMED else ""
    return ", ".join(_ending(rank, group.workers[rank]) for rank in lost[:MAX_NAMED]) + more


def arrive(group: WorkerGroup, command: ArriveAtRound) -> WorkerGroup:
    """Record a rank's arrival at a barrier or agreement. The last arrival completes it."""
    check_member(group, command.rank, command.session)
    if group.last_round is not None and command.round == group.rounds - 1:
        _check_same(group.last_round, command)
        return group
    if command.round != group.rounds:
        raise Refused(
            "conflict",
            f"Group '{group.name}' is at round {group.rounds}, not {command.round}. "
            "Count barriers and agreements together, from 0 after each registration.",
        )
    current = group.open_round or Round(name=command.name, rule=command.rule)
    _check_same(current, command)
    _check_value(command, group.world_size)
    if not _is_news(group, command.rank, current.values):
        return group
    value = "" if command.rule == "first" and current.values else command.value
    current = replace(current, values={**current.values, command.rank: value})
    if len(current.values) < group.world_size:
        return replace(group, open_round=current)
    done = replace(current, values={}, result=_result(current))
    return _progress(replace(group, open_round=None, last_round=done, rounds=group.rounds + 1))


def report(group: WorkerGroup, command: ReportRankFile) -> WorkerGroup:
    """Record a rank's checkpoint file. The last rank's file commits the checkpoint."""
    check_member(group, command.rank, command.session)
    committed = group.checkpoint
    if committed is not None and command.step <= committed.step:
        if _has(committed, command):
            return group
        raise Refused(
            "conflict",
            f"Group '{group.name}' has committed step {committed.step}, so step {command.step} cannot be saved. "
            f"Resume from it, or start afresh after 'distroml workers rm {group.name}'.",
        )
    saving = group.saving or GroupCheckpoint(step=command.step)
    if saving.step != command.step or (command.rank in saving.files and not _has(saving, command)):
        raise Refused(
            "conflict",
            f"Group '{group.name}' is saving step {saving.step}, and rank {command.rank} reports another "
            f"file, of step {command.step}. All ranks must save the same steps, each step once.",
        )
    if not _is_news(group, command.rank, saving.files):
        return group
    saving = replace(saving, files={**saving.files, command.rank: command.file})
    if len(saving.files) < group.world_size:
        return replace(group, saving=saving)
    return _progress(replace(group, saving=None, checkpoint=saving, previous_checkpoint=committed))


def _is_news(group: WorkerGroup, rank: int, arrived: Container[int]) -> bool:
    """Return whether to record a rank's arrival. Raises Refused if a needed member is lost.

    Nothing is recorded until all ranks have registered, because an arrival might come from a killed process of an
    earlier launch.
    """
    if lost := losses(group, arrived):
        raise _lost(group, lost)
    return rank not in arrived and not group.vacant


def _progress(group: WorkerGroup) -> WorkerGroup:
    return replace(group, progressed=True, revision=group.revision + 1)


def _has(checkpoint: GroupCheckpoint, command: ReportRankFile) -> bool:
    file = checkpoint.files.get(command.rank) if checkpoint.step == command.step else None
    return file is not None and file.sha256 == command.file.sha256


def _check_same(current: Round, command: ArriveAtRound) -> None:
    if (current.name, current.rule) != (command.name, command.rule):
        raise Refused(
            "conflict",
            f"Rank {command.rank} is at {_title(command)}, but round {command.round} of group '{command.group}' "
            f"is {_title(current)}. All ranks must make the same calls in the same order.",
        )


def _check_value(command: ArriveAtRound, world_size: int) -> None:
    sharing = 1 if command.rule == "first" else world_size
    size, most = len(command.value.encode()), min(MAX_VALUE_BYTES, MAX_ROUND_BYTES // sharing)
    if size > most:
        raise Refused(
            "invalid-request",
            f"The value for {_title(command)} takes {size} bytes as JSON; the limit is {most}.",
        )
    if command.rule in ("min", "max"):
        try:
            _number.decode(command.value)
        except UNDECODABLE:
            raise Refused(
                "invalid-request",
                f"The value for {_title(command)} must be a finite number, not {command.value[:40]}.",
            ) from None


def _result(done: Round) -> str:
    by_rank = [done.values[rank] for rank in sorted(done.values)]
    match done.rule:
        case None:
            return "null"
        case "first":
            return next(iter(done.values.values()))
        case "gather":
            return f"[{','.join(by_rank)}]"
        case "min":
            return min(by_rank, key=_number.decode)
        case "max":
            return max(by_rank, key=_number.decode)


def _title(round_: Round | ArriveAtRound) -> str:
    return (
        f"agreement '{round_.name}' ({round_.rule})" if round_.rule else f"barrier '{round_.name}'"
    )


def _ending(rank: int, worker: ExternalWorker) -> str:
    if worker.status is WorkerStatus.LEFT:
        return f"'{worker.worker_id}' (rank {rank}) has left"
    return (
        f"'{worker.worker_id}' (rank {rank}) sent no heartbeat for {worker.heartbeat_timeout_s:g} s"
    )


def _lost(group: WorkerGroup, why: str) -> Refused:
    return Refused("worker-lost", f"Group '{group.name}': {why}. {_START_OVER}")
