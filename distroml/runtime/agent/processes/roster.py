"""Bookkeeping of the worker processes that this agent spawned or adopted."""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from distroml.model import Job
from distroml.model.reports import WorkerFact, WorkerPhase
from distroml.runtime.agent.assignment import Process, SupervisorSettings, worker_plan
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.agent.processes.spawner import WorkerId
from distroml.runtime.control.forkserver_messages import Running
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.masking import Mask
from distroml.runtime.control.messages import Hello, Join, WorkerPlan
from distroml.runtime.workspace.secrets import all_values, look_up_for

WORKERS_PER_INCARNATION = 1_000_000
"""The size of each incarnation's range of worker numbers, so that numbers never repeat."""


class Roster:
    """The agent's worker processes, indexed by worker id and by pid.

    Args:
        control_path: the agent's socket, to which workers connect.
    """

    def __init__(self, settings: SupervisorSettings, control_path: Path) -> None:
        self._settings = settings
        self._control_path = control_path
        self._spawns = 0
        self._by_pid: dict[int, WorkerId] = {}
        self.workers_since = 0
        """The incarnation that spawned the oldest adopted and identified worker; 0 if there is none.

        Ranks assigned to that incarnation stay valid, so unidentified processes never count.
        """
        self.workers: dict[WorkerId, LocalWorker] = {}

    def spawned(
        self, job: Job, join: Join | None, now_s: float, gpu: str = ""
    ) -> tuple[WorkerPlan, LocalWorker]:
        """Register a worker that is about to be forked, and return its plan and record.

        The worker is a spare if ``join`` is None.
        """
        self._spawns += 1
        worker = self._settings.incarnation * WORKERS_PER_INCARNATION + self._spawns
        plan = worker_plan(job, worker, join, self._settings, self._control_path)
        plan = replace(plan, secrets=look_up_for(plan), gpu=gpu)
        fact = WorkerFact(
            job_id=plan.job_id,
            run_id=plan.run_id,
            worker=worker,
            generation=join.generation if join else 0,
            rank=join.rank if join else 0,
            phase=WorkerPhase.SPAWNING,
            step=job.generation.resume_step if job.generation and join else 0,
            started_at=host_time(),
            gpu=gpu,
        )
        local = LocalWorker(fact, Path(plan.log_path), now_s, join)
        self.workers[plan.run_id, worker] = local
        local.tail.mask.add(plan.secrets.values())
        return plan, local

    def adopt(self, told: Running, now_s: float) -> LocalWorker:
        """Register a previous agent's worker from the forkserver's message ``told``; its rank is still unknown."""
        fact = WorkerFact(
            job_id=told.job_id,
            run_id=told.run_id,
            worker=told.worker,
            generation=0,
            rank=0,
            phase=WorkerPhase.SPAWNING,
            pid=told.pid,
            started_at=host_time(),
        )
        local = LocalWorker(fact, Path(told.log_path), now_s, from_end=True)
        local.adopted = True
        # It may end before it has reported which secrets it has.
        local.tail.mask.add(all_values(self._settings.secrets_root))
        self.workers[told.run_id, told.worker] = local
        self._by_pid[told.pid] = told.run_id, told.worker
        return local

    def introduce(self, local: LocalWorker, hello: Hello) -> None:
        """Record an adopted worker's identity and secrets from its ``Hello``."""
        local.tail.mask = Mask(hello.secrets)
        local.introduce(hello)
        spawned_by = local.fact.worker // WORKERS_PER_INCARNATION
        self.workers_since = min(self.workers_since or spawned_by, spawned_by)

    def runs_as(self, worker: WorkerId, pid: int) -> None:
        """Record a worker's process id."""
        self._by_pid[pid] = worker
        local = self.workers[worker]
        local.group = pid
        local.update(pid=local.fact.pid or pid)

    def ended(self, pid: int) -> LocalWorker | None:
        """Forget an exited process's pid, which may now be reused, and return its worker."""
        worker = self._by_pid.pop(pid, None)
        return self.workers.get(worker) if worker else None

    def all_ended(self) -> None:
        """Forget all pids, after the forkserver and its workers have exited."""
        self._by_pid.clear()

    @property
    def has_unidentified(self) -> bool:
        """Whether any adopted worker has yet to report its rank."""
        return any(local.is_unidentified for local in self.workers.values())

    def processes(self) -> dict[str, list[Process]]:
        """Return the summaries that rank assignment uses, grouped by run id."""
        by_run: dict[str, list[Process]] = {}
        for (run_id, _), local in self.workers.items():
            by_run.setdefault(run_id, []).append(local.process)
        return by_run

    def facts(self, now_s: float) -> tuple[WorkerFact, ...]:
        """Return each worker's state for the node's report, sorted by worker id."""
        return tuple(local.observed(now_s) for _, local in sorted(self.workers.items()))
