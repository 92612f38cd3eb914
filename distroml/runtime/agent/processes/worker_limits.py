"""Memory and CPU limits of workers, enforced by one control group per limited worker."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Collection
from typing import TypeVar

from distroml.common.host.limits import ChildGroups, Limits, attach
from distroml.errors import InvalidSpec
from distroml.model.projects import Project
from distroml.spec import Resources

CLOSE_ATTEMPTS, CLOSE_PAUSE_S = 50, 0.02
_KILLED = (-signal.SIGKILL, 128 + signal.SIGKILL)
"""The exit codes that mean SIGKILL: as seen directly, and as a shell reports it."""

_Number = TypeVar("_Number", int, float)


def limits_of(resources: Resources, project: Project | None) -> Limits:
    """Return a worker's memory and CPU limits: the lower of the job's and the project's."""
    if project is None:
        return Limits(memory_bytes=resources.memory_bytes, cpus=resources.cpus)
    return Limits(
        memory_bytes=_lower(resources.memory_bytes, project.worker_memory_bytes),
        cpus=_lower(resources.cpus, project.worker_cpus),
    )


def _lower(*limits: _Number | None) -> _Number | None:
    return min((limit for limit in limits if limit is not None), default=None)


class WorkerLimits:
    """The control groups of this node's workers, including those left by a previous agent."""

    def __init__(self, node: str, groups: ChildGroups) -> None:
        self._node, self._groups = node, groups
        self._kills = dict.fromkeys(groups.numbers(), 0)
        """The number of out-of-memory kills already reported, for each worker with a control group."""

    def make(self, worker: int, limits: Limits) -> tuple[str, ...]:
        """Create a worker's control groups and return their directories; empty if it has no limits.

        Raises:
            InvalidSpec: this node cannot enforce the limits.
        """
        if limits == Limits():
            return ()
        self._kills[worker] = 0
        try:
            self._groups.make(worker, limits)
        except OSError as error:
            raise InvalidSpec(
                f"resources: node '{self._node}' cannot limit memory or CPU time: {error.strerror}. Give it a "
                "cgroup that it may write (systemd: Delegate=yes), or remove the limits of the job and its project.",
                field="resources",
            ) from None
        return tuple(map(str, self._groups.directories(worker)))

    def enforce(self, worker: int, pid: int) -> None:
        """Attach a worker's process to its control groups, if it has any.

        Workers normally attach themselves, but those of an older forkserver do not.
        """
        if worker in self._kills:
            attach(pid, self._groups.directories(worker))

    def explain(self, worker: int, exit_code: int | None, error: str = "") -> str:
        """Return ``error``, extended with an explanation if the worker was killed at its memory limit."""
        if worker not in self._kills:
            return error
        kills, limit_bytes = self._groups.oom_kills(worker)
        before, self._kills[worker] = self._kills[worker], kills
        if kills == before or not (exit_code in _KILLED or "kill" in error.lower()):
            return error
        return (
            f"out of memory: killed at the worker's limit of {limit_bytes / 2**20:,.0f} MiB; use less, or raise "
            f"resources.memory_bytes or the project's limit{error and f' ({error})'}"
        )

    def sweep(self, alive: Collection[int]) -> None:
        """Remove the control groups of workers not in ``alive``, killing any leftover processes."""
        for worker in self._kills.keys() - alive:
            if self._groups.remove(worker):
                del self._kills[worker]

    async def close(self) -> None:
        """Remove all control groups, leaving any that take too long to the next agent."""
        for _ in range(CLOSE_ATTEMPTS):
            self.sweep(())
            if not self._kills:
                return
            await asyncio.sleep(CLOSE_PAUSE_S)
