"""Handlers for the membership of externally launched worker groups.

Their collective operations are in ``group_rounds``.
"""

from __future__ import annotations

from operator import attrgetter

from msgspec.structs import replace

from distroml.consensus.handlers.change import Change, Context, Handlers, Refused
from distroml.consensus.handlers.group_rounds import arrive, holder, losses, report
from distroml.consensus.state import ClusterState
from distroml.model.commands import worker_groups as c
from distroml.model.worker_groups import (
    MAX_GROUPS,
    MAX_RANKS,
    MAX_WORLD_SIZE,
    WorkerGroup,
    WorkerStatus,
)


def find_group(state: ClusterState, project: str, name: str) -> WorkerGroup:
    """Return the named worker group, or raise Refused if it does not exist."""
    group = state.worker_groups.get(project, {}).get(name)
    if group is None:
        raise Refused(
            "not-found",
            f"There is no group of workers '{name}' in project '{project}'; "
            "the first worker that registers makes it.",
        )
    return group


def _register(state: ClusterState, context: Context, command: c.RegisterWorker) -> Change:
    if state.project(command.project) is None:
        raise Refused("not-found", f"There is no project '{command.project}'.")
    if command.world_size > MAX_WORLD_SIZE:
        raise Refused("invalid-request", f"world_size must be at most {MAX_WORLD_SIZE}.")
    if not 0 <= command.rank < command.world_size:
        raise Refused(
            "invalid-request",
            f"rank must be from 0 to {command.world_size - 1} where world_size is "
            f"{command.world_size}, not {command.rank}.",
        )
    group = state.worker_groups.get(command.project, {}).get(command.group)
    if group is None:
        group = WorkerGroup(
            project=command.project,
            name=command.group,
            world_size=command.world_size,
            vacant=tuple(range(command.world_size)),
        )
    elif _is_repeated(group, command):
        return Change(state)
    group = _seat(_generation_for(group, command), command)
    return _put(_with_room(state, group), context, group)


def _is_repeated(group: WorkerGroup, command: c.RegisterWorker) -> bool:
    """Return whether a registration was already applied. Raises Refused for a replaced process."""
    held = group.workers.get(command.rank)
    if held is not None and command.worker.session in (held.session, held.replaced):
        holder(group, command.rank, command.worker.session)
        return True
    if command.previous_session is not None and (held or command.world_size != group.world_size):
        holder(group, command.rank, command.previous_session)
    return False


def _generation_for(group: WorkerGroup, command: c.RegisterWorker) -> WorkerGroup:
    """Return the group with a generation that the worker can join, starting a new one if needed.

    A generation can be joined only before it has made progress.
    """
    who = f"'{command.worker.worker_id}' (rank {command.rank})"
    rolls_back = group.checkpoint is not None and group.checkpoint.step == command.damaged_step
    if rolls_back:
        group = _at_previous_checkpoint(group)
    if command.world_size != group.world_size:
        reason = f"{who} changed the world size from {group.world_size} to {command.world_size}"
        group = replace(group, world_size=command.world_size, workers={})
    elif rolls_back:  # others may have loaded it
        reason = f"{who} found step {command.damaged_step} damaged"
    elif group.progressed:
        how = "registered again" if command.previous_session else "was restarted"
        reason = losses(group) or f"{who} {how}"
    else:
        return group
    return next_generation(group, reason)


def next_generation(group: WorkerGroup, reason: str) -> WorkerGroup:
    """Return the group in a new generation, for which all ranks must register again."""
    return replace(
        group,
        generation=group.generation + 1,
        reason=reason,
        vacant=tuple(range(group.world_size)),
        lost=(),
        progressed=False,
        rounds=0,
        last_round=None,
        revision=group.revision + 1,
    )


def _at_previous_checkpoint(group: WorkerGroup) -> WorkerGroup:
    if group.previous_checkpoint is None:
        raise Refused(
            "conflict",
            f"Group '{group.name}' knows no checkpoint before its newest; "
            f"start afresh after 'distroml workers rm {group.name}'.",
        )
    return replace(group, checkpoint=group.previous_checkpoint, previous_checkpoint=None)


def _seat(group: WorkerGroup, command: c.RegisterWorker) -> WorkerGroup:
    """Assign a rank to a worker, and reopen the ranks of lost members.

    Pending arrivals are discarded, because they may come from an earlier launch. Live workers repeat theirs.
    """
    held = group.workers.get(command.rank)
    worker = replace(command.worker, replaced=held.session if held else "")
    vacant = tuple(sorted({*group.vacant, *group.lost} - {command.rank}))
    return replace(
        group,
        workers={**group.workers, command.rank: worker},
        vacant=vacant,
        lost=(),
        open_round=None,
        saving=None,
        revision=group.revision if vacant else group.revision + 1,
    )


def _with_room(state: ClusterState, group: WorkerGroup) -> ClusterState:
    """Evict idle groups that have no checkpoint, the oldest first, until ``group`` fits into its project."""
    others = dict(state.worker_groups.get(group.project, {}))
    others.pop(group.name, None)
    ranks = group.world_size + sum(other.world_size for other in others.values())
    by_age = sorted(others.values(), key=attrgetter("changed_at"))
    evictable = (other for other in by_age if other.checkpoint is None and other.idle)
    while len(others) >= MAX_GROUPS or ranks > MAX_RANKS:
        oldest = next(evictable, None)
        if oldest is None:
            raise Refused(
                "quota-exceeded",
                f"Project '{group.project}' may have {MAX_GROUPS} groups of workers with {MAX_RANKS} ranks "
                "in all. Remove those that are finished with 'distroml workers rm'.",
            )
        ranks -= others.pop(oldest.name).world_size
    return _with_groups(state, group.project, others)


def _arrive(state: ClusterState, context: Context, command: c.ArriveAtRound) -> Change:
    return _put(state, context, arrive(find_group(state, command.project, command.group), command))


def _report(state: ClusterState, context: Context, command: c.ReportRankFile) -> Change:
    return _put(state, context, report(find_group(state, command.project, command.group), command))


def _leave(state: ClusterState, context: Context, command: c.LeaveGroup) -> Change:
    group = find_group(state, command.project, command.group)
    holder(group, command.rank, command.session)
    return _put(state, context, _end(group, {command.rank: command.session}, WorkerStatus.LEFT))


def _expire(state: ClusterState, context: Context, command: c.ExpireWorkers) -> Change:
    group = find_group(state, command.project, command.group)
    return _put(state, context, _end(group, command.sessions, WorkerStatus.DEAD))


def _end(group: WorkerGroup, sessions: dict[int, str], status: WorkerStatus) -> WorkerGroup:
    ended = {
        rank: replace(worker, status=status)
        for rank, session in sessions.items()
        if (worker := group.workers.get(rank))
        and (worker.session, worker.status) == (session, WorkerStatus.ALIVE)
    }
    lost = tuple(sorted({*group.lost, *ended}.difference(group.vacant)))
    return replace(group, workers=group.workers | ended, lost=lost, revision=group.revision + 1)


def _remove(state: ClusterState, context: Context, command: c.RemoveWorkerGroup) -> Change:
    group = find_group(state, command.project, command.group)
    if not group.idle or command.if_changed_at not in (None, group.changed_at):
        raise Refused(
            "conflict",
            f"Group '{group.name}' is in use. End its workers first; "
            f"'distroml workers show {group.name}' lists them.",
        )
    others = dict(state.worker_groups[group.project])
    del others[group.name]
    return Change(_with_groups(state, group.project, others))


def _put(state: ClusterState, context: Context, group: WorkerGroup) -> Change:
    changed = {group.name: replace(group, changed_at=context.at)}
    groups = state.worker_groups.get(group.project, {}) | changed
    return Change(_with_groups(state, group.project, groups))


def _with_groups(state: ClusterState, project: str, groups: dict[str, WorkerGroup]) -> ClusterState:
    by_project = {**state.worker_groups, project: groups}
    if not groups:
        del by_project[project]
    return replace(state, worker_groups=by_project)


HANDLERS: Handlers = {
    c.RegisterWorker: _register,
    c.ArriveAtRound: _arrive,
    c.ReportRankFile: _report,
    c.LeaveGroup: _leave,
    c.ExpireWorkers: _expire,
    c.RemoveWorkerGroup: _remove,
}
