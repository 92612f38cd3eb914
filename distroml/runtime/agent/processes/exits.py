"""Handling of worker exits, kills and timeouts on this node.

An exit is *settled*, that is, recorded as final, only after the worker's socket has been drained or a timeout has
passed. A worker is killed with its whole process group, repeatedly until the forkserver reports its exit. The
supervisor decides which workers to kill, and converges again after each settled exit.
"""

from __future__ import annotations

import contextlib
import logging
import os
import signal
from collections.abc import Callable

from msgspec.structs import replace

from distroml.common.host.process_tree import descendants_of
from distroml.errors import InvalidSpec
from distroml.model.jobs.evidence.ends import EndEvidence
from distroml.model.reports import WorkerPhase
from distroml.runtime.agent.processes.local_worker import LocalWorker
from distroml.runtime.agent.processes.process_state import is_stopped
from distroml.runtime.agent.processes.roster import Roster
from distroml.runtime.agent.processes.spawner import WorkerId
from distroml.runtime.agent.processes.worker_facts import failure_of
from distroml.runtime.agent.processes.worker_output import WorkerOutput
from distroml.runtime.control.memory_notes import explain_kill, past_kill
from distroml.runtime.control.messages import PULSE_S
from distroml.runtime.control.worker_side.error_text import summary_of

KILL_AGAIN_S = 2.0
LAST_FRAMES_S = 2.0
"""How long the last frames of a worker that exited may take to be read."""
LATE_HELLO_S = 0.3
"""How long to wait for a late connection from a worker that exited without sending anything."""
LINK_LOST_S = 2.0
"""How long a worker may live on without its control connection; it would train, but unobserved."""
HANDOVER_S = 60.0
"""How long a worker may take to connect after the process that launched it has disconnected."""
SPAWN_TIMEOUT_S = 120.0
"""How long the forkserver may ignore a spawn request before it is replaced, with all its workers."""

_log = logging.getLogger(__name__)


class Exits:
    """The part of the supervisor that kills workers, enforces their timeouts and records their exits.

    Args:
        settled: called after an exit is final, which may change other workers' duties.
        changed: called after every other change to a worker's reported state.
        replace_spawner: called with the reason when the forkserver hangs.
        monotonic: returns monotonic time in seconds.
    """

    def __init__(
        self,
        roster: Roster,
        output: WorkerOutput,
        *,
        settled: Callable[[], None],
        changed: Callable[[], None],
        replace_spawner: Callable[[str], None],
        monotonic: Callable[[], float],
    ) -> None:
        self._roster = roster
        self._workers = roster.workers
        self._output = output
        self._settled = settled
        self._changed = changed
        self._replace_spawner = replace_spawner
        self._monotonic = monotonic

    # --- ended by the agent ---

    def retire(self, worker: WorkerId, *, run_continues: bool = False) -> None:
        """Kill a worker that is not needed any more, or remove its record if it is gone.

        If the run continues, what a finished script has left running is killed first, while it is still below its worker.
        """
        local = self._workers[worker]
        if not local.alive:
            del self._workers[worker]
            self._changed()
            return
        if run_continues and local.killable and local.fact.outcome is not None and local.group:
            for pid in descendants_of(local.group):
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    os.kill(pid, signal.SIGKILL)
        # A worker without a pid is killed later: the supervisor converges when the pid arrives.
        self.kill(local)

    def kill(self, local: LocalWorker) -> None:
        """Send SIGKILL to a live worker's process group, at most once every ``KILL_AGAIN_S``."""
        now_s = self._monotonic()
        if not local.killable:
            return
        if local.killed_at_s is not None and now_s - local.killed_at_s < KILL_AGAIN_S:
            return
        local.killed_at_s = now_s
        kill_group(local.group)

    def give_up(self, local: LocalWorker, error: str) -> None:
        """Kill an unusable worker, and report ``error`` as its failure."""
        if local.fact.failure is None and local.fact.outcome is None:
            local.update(failure=failure_of(error), phase=WorkerPhase.FAILED)
            self._changed()
        self.kill(local)

    # --- ended ---

    def not_started(self, local: LocalWorker, why: object) -> None:
        """Record that a worker could not be forked."""
        if isinstance(why, InvalidSpec):  # report it as the worker's own error, to prevent retries
            error = summary_of(why)
            local.update(failure=replace(failure_of(error), traceback=error))
        local.exit_reason = f"the worker could not be started: {why}"
        self._end(local, exit_code=1)

    def gone(self, local: LocalWorker, exit_code: int) -> None:
        """Record a process's exit code, and finalize the exit once its last frames have been read."""
        local.exit_code = exit_code
        if local.link is not None:
            local.timeout_at_s = self._monotonic() + LAST_FRAMES_S
        elif (local.is_starting or not local.said_hello) and exit_code >= 0:
            local.timeout_at_s = self._monotonic() + LATE_HELLO_S
        else:
            self._end(local)

    def all_gone(self) -> None:
        """Record that the forkserver is gone, and all workers with it."""
        self._roster.all_ended()
        for local in list(self._workers.values()):
            if local.alive and local.exit_code is None:
                kill_group(local.group)  # the worker's child processes
                local.exit_reason = (
                    "the forkserver of its node ended, and all workers there with it"
                )
                self.gone(local, -signal.SIGKILL)
        self._changed()

    def connected(self, local: LocalWorker) -> None:
        """Record a worker's control connection, even if it only delivers its last frames."""
        local.timeout_at_s = None
        if local.exit_code is not None:
            local.timeout_at_s = self._monotonic() + LAST_FRAMES_S

    def disconnected(self, local: LocalWorker, reason: str) -> None:
        """Handle a closed control connection; ``reason`` is empty if the worker closed it normally."""
        if local.exit_code is not None:
            self._end(local)
        elif local.alive:
            if reason:
                self.give_up(local, f"its control connection was closed: {reason}")
            local.timeout_at_s = self._monotonic() + (
                HANDOVER_S if local.is_starting else LINK_LOST_S
            )

    def _end(self, local: LocalWorker, *, exit_code: int | None = None) -> None:
        local.exit_code = local.exit_code if exit_code is None else exit_code
        self._output.ship_log(local, final=True)
        if local.exit_code == -signal.SIGKILL and local.killed_at_s is None:
            local.exit_reason = explain_kill(local.exit_reason, local.memory_note)
            local.update(ending=EndEvidence(kill=past_kill(local.fact.pid)))
        local.settle_end()
        self._settled()

    # --- timeouts ---

    def tick(self) -> None:
        """Read the logs and enforce timeouts."""
        now_s = self._monotonic()
        for worker, local in list(self._workers.items()):
            try:
                self._check(local, now_s)
            except Exception:  # an error for one worker must not skip the checks of the others
                _log.exception("worker %s could not be checked", worker)

    def needs_frequent_checks(self) -> bool:
        """Return whether any worker has a pending timeout or must be polled for being stopped."""
        now_s = self._monotonic()
        return any(
            local.timeout_at_s is not None
            or local.fact.program_pid is not None
            or now_s - local.last_message_s > PULSE_S
            for local in self._workers.values()
            if local.alive
        )

    def calm_for_s(self) -> float:
        """Return how long the workers need no check if none speaks, which is not at all unless all scripts are calm."""
        workers = self._workers.values()
        if not (workers and all(local.says_calm and local.link for local in workers)):
            return 0.0
        return min(local.last_message_s for local in workers) + 2 * PULSE_S - self._monotonic()

    def _check(self, local: LocalWorker, now_s: float) -> None:
        if not local.alive:
            return
        self._output.ship_log(local)
        local.stopped_at(now_s if _is_stopped(local, now_s) else None)
        if local.timeout_at_s is not None and now_s >= local.timeout_at_s:
            if local.exit_code is not None:
                self._end(local)
            else:
                self.give_up(local, _without_link(local))
        unanswered = local.fact.pid is None and local.exit_code is None
        if local.alive and unanswered and now_s - local.spawned_s >= SPAWN_TIMEOUT_S:
            self._replace_spawner(f"the forkserver did not respond for {SPAWN_TIMEOUT_S:g} s")


def _is_stopped(local: LocalWorker, now_s: float) -> bool:
    """Return whether a worker or its script is suspended, for example by SIGSTOP."""
    silent = now_s - local.last_message_s > 2 * PULSE_S
    pids = (local.fact.pid if silent else None, local.fact.program_pid)
    return any(pid is not None and is_stopped(pid) for pid in pids)


def _without_link(local: LocalWorker) -> str:
    """Return the error message for a worker that is running without a control connection."""
    if not local.is_silent:
        return "it has no control connection and kept running"
    why = "its process is stopped" if local.stopped_since_s is not None else "it kept running"
    return f"its agent restarted, and it did not connect: {why}"


def kill_group(pid: int | None) -> None:
    """Send SIGKILL to a worker's process group. The pid must not have been reported as reaped."""
    if pid is not None:
        with contextlib.suppress(ProcessLookupError, PermissionError):
            os.killpg(pid, signal.SIGKILL)
