"""Worker startup, from the supervisor's decision to a running process or a spawn failure."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

from msgspec.structs import replace

from distroml.errors import InvalidSpec
from distroml.model import Job
from distroml.model.projects import Project
from distroml.runtime.agent.processes.confinement import Confinement
from distroml.runtime.agent.processes.exits import Exits, kill_group
from distroml.runtime.agent.processes.roster import Roster
from distroml.runtime.agent.processes.spawner import Spawner, WorkerId
from distroml.runtime.control.messages import Join


class Starts:
    """The part of the supervisor that requests workers from the forkserver and handles its responses.

    Args:
        started: called once a worker's pid is known.
        changed: called after every other change to a worker's reported state.
        monotonic: returns monotonic time in seconds.
    """

    def __init__(
        self,
        roster: Roster,
        confinement: Confinement,
        exits: Exits,
        *,
        started: Callable[[], None],
        changed: Callable[[], None],
        monotonic: Callable[[], float],
    ) -> None:
        self._roster, self._workers = roster, roster.workers
        self._confinement, self._exits = confinement, exits
        self._started, self._changed, self._monotonic = started, changed, monotonic

    def spawn(
        self,
        spawner: Spawner,
        job: Job,
        project: Project | None,
        join: Join | None,
        gpu: str,
        visible_gpus: tuple[str, ...] | None,
    ) -> None:
        """Request a worker (a spare if ``join`` is None); do nothing if the forkserver is not ready."""
        if not spawner.ready_for(job.spec):
            return
        plan, local = self._roster.spawned(job, join, self._monotonic(), gpu)
        plan = replace(plan, visible_gpus=visible_gpus)
        path = Path(plan.log_path)
        try:
            path.parent.mkdir(parents=True, exist_ok=True)
            # A restored data directory may hold an old log of this name, whose lines must not be
            # reported again.
            path.unlink(missing_ok=True)
            plan = self._confinement.prepare(plan, project)
            local.uid = plan.sandbox.user.uid if plan.sandbox else None
            spawner.spawn(plan)
        except (OSError, ValueError, InvalidSpec) as error:
            if join is None:  # recording a spare's exit would respawn it immediately
                del self._workers[plan.run_id, plan.worker]
                return
            self._exits.not_started(local, error)
        self._changed()

    def spawned(self, worker: WorkerId, pid: int) -> None:
        """Record a newly forked worker's pid and apply its limits, or kill it if it is no longer wanted."""
        local = self._workers.get(worker)
        if local is None or not local.alive:
            kill_group(pid)
            return
        self._roster.runs_as(worker, pid)
        try:
            self._confinement.limits.enforce(worker[1], pid)
        except OSError as error:
            self._exits.give_up(local, f"its limits cannot be applied: {error}")
        self._started()

    def failed(self, worker: WorkerId, reason: str) -> None:
        """Record that the forkserver could not fork a worker."""
        local = self._workers.get(worker)
        if local is not None and local.alive:
            self._exits.not_started(local, reason)
