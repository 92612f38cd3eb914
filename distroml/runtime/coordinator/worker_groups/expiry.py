"""Detection of dead workers and abandoned groups. Pure: the caller supplies the elapsed time."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from distroml.model.commands.worker_groups import ExpireWorkers, RemoveWorkerGroup
from distroml.model.worker_groups import (
    KEEP_IDLE_S,
    KEEP_IDLE_WITH_CHECKPOINT_S,
    WorkerGroup,
    WorkerGroups,
    WorkerStatus,
)


class Heartbeat(Struct, frozen=True, gc=False, array_like=True):
    """A liveness signal from one worker session."""

    project: str
    group: str
    rank: int
    session: str


class HeartbeatAges:
    """The time since each live worker's last heartbeat, as counted by one leader."""

    def __init__(self) -> None:
        self._silent_s: dict[Heartbeat, float] = {}

    def heard(self, heartbeat: Heartbeat) -> None:
        self._silent_s.pop(heartbeat, None)

    def advance(self, groups: WorkerGroups, listened_s: float) -> list[ExpireWorkers]:
        """Add ``listened_s`` to every worker's silence, and return commands that expire the overdue."""
        before, self._silent_s = self._silent_s, {}
        expired = []
        for group in _each(groups):
            dead = {}
            for rank, worker in group.workers.items():
                if worker.status is not WorkerStatus.ALIVE:
                    continue
                key = Heartbeat(group.project, group.name, rank, worker.session)
                silent_s = self._silent_s[key] = before[key] + listened_s if key in before else 0.0
                if silent_s >= worker.heartbeat_timeout_s:
                    dead[rank] = worker.session
            if dead:
                expired.append(
                    ExpireWorkers(project=group.project, group=group.name, sessions=dead)
                )
        return expired


def abandoned(groups: WorkerGroups, now: float) -> list[RemoveWorkerGroup]:
    """Return commands that remove the groups which have been idle too long at Unix time ``now``."""
    return [
        RemoveWorkerGroup(project=group.project, group=group.name, if_changed_at=group.changed_at)
        for group in _each(groups)
        if now - group.changed_at
        > (KEEP_IDLE_WITH_CHECKPOINT_S if group.checkpoint else KEEP_IDLE_S)
        and group.idle
    ]


def _each(groups: WorkerGroups) -> Iterator[WorkerGroup]:
    for of_project in groups.values():
        yield from of_project.values()
