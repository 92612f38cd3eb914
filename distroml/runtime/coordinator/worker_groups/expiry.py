"""Which workers are dead and which groups are abandoned. Pure: the caller says how much time has passed."""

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
    """A session lives."""

    project: str
    group: str
    rank: int
    session: str


class HeartbeatAges:
    """How long one leader has listened in vain for each living worker."""

    def __init__(self) -> None:
        self._silent_s: dict[Heartbeat, float] = {}

    def heard(self, heartbeat: Heartbeat) -> None:
        self._silent_s.pop(heartbeat, None)

    def advance(self, groups: WorkerGroups, listened_s: float) -> list[ExpireWorkers]:
        """Let time pass, and return who has been silent for too long by now."""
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
    """The removal of each group that has been idle for too long at ``now``, in Unix seconds."""
    return [
        RemoveWorkerGroup(project=one.project, group=one.name, if_changed_at=one.changed_at)
        for one in _each(groups)
        if now - one.changed_at > (KEEP_IDLE_WITH_CHECKPOINT_S if one.checkpoint else KEEP_IDLE_S)
        and one.idle
    ]


def _each(groups: WorkerGroups) -> Iterator[WorkerGroup]:
    for of_project in groups.values():
        yield from of_project.values()
