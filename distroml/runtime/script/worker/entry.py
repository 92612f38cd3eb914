"""The entry point and main loop of a worker that runs a script.

The worker outlives its script: when a rank fails, all scripts of the generation exit, and the same workers start new
ones. The agent treats it like any other worker.
"""

from __future__ import annotations

import contextlib
import socket
from collections import deque
from pathlib import Path
from typing import NoReturn

from distroml.errors import DistroMLError
from distroml.model.reports import WorkerFailure, WorkerOutcome, kind_of
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import (
    Exec,
    Failed,
    Finished,
    Hello,
    Parked,
    Rendezvous,
    ToWorker,
    WorkerPlan,
)
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.error_text import printed, summary_of, traceback_of
from distroml.runtime.control.worker_side.link import ControlLink, hello_of
from distroml.runtime.script.worker.context import WorkerContext
from distroml.runtime.script.worker.execs import start_exec
from distroml.runtime.script.worker.generation import Departure, Membership
from distroml.runtime.script.worker.memory.keeper import Keeper
from distroml.runtime.script.worker.memory.saver import StateSaver
from distroml.runtime.script.worker.processes.alarm import Alarm
from distroml.runtime.script.worker.processes.descendants import KillFailed, adopt_orphans, end_all
from distroml.runtime.script.worker.processes.manager import ProcessManager
from distroml.runtime.script.worker.processes.orders import Orders
from distroml.runtime.script.worker.spares.spare import Spare
from distroml.runtime.script.worker.survivors.relay import Relay
from distroml.runtime.script.worker.survivors.warm import WarmRecovery
from distroml.runtime.workspace.workdir.layout import RunDirectory

FAILED_EXIT = 1


def main(plan: WorkerPlan, heir: socket.socket) -> int:
    """Run the worker and return the process's exit code.

    Args:
        heir: the socket that gets a copy of the final message, in case this process dies before sending it.
    """
    worker = ScriptWorker(plan)
    try:
        worker.run()
    except Exception as error:
        say(f"distroml: {error}" if isinstance(error, DistroMLError) else printed(error))
        last = Failed(failure=_failure(error), step=worker.step)
    # The next generation waits for leftovers and reports them.
    with contextlib.suppress(KillFailed):
        end_all()
    worker.link.leave_behind(heir, last)
    worker.link.send(last)
    worker.link.flush()
    return FAILED_EXIT


class ScriptWorker:
    """A worker process that runs a user's script in one generation after another."""

    def __init__(self, plan: WorkerPlan) -> None:
        self.plan = plan
        self._alarm = Alarm()
        self._membership: Membership | None = None
        self._manager: ProcessManager | None = None
        self._join = plan.join
        self._left_at: float | None = None
        self._own = Path(plan.run_dir) / "workers" / str(plan.worker)
        self._orders = Orders(self._alarm.ring)
        self._relayed: deque[Rendezvous] = deque()
        self._relay = Relay(self, self._alarm.ring, self._own, plan.spec)
        if plan.join is not None:
            self._handle_message(plan.join)
        self.link = ControlLink(
            plan.control_path, self._handle_message, self._waiting_s, hello=self._hello
        )
        self._orders.ended = self.link.meetings.end

    @property
    def step(self) -> int:
        """The number of steps that the script is known to have completed."""
        return self._membership.progress.step if self._membership is not None else 0

    def run(self) -> NoReturn:
        """Take part in generations until the agent terminates this process.

        The worker stays alive after its script has finished: other ranks may need its store, a restarted agent may need
        its outcome, and the generation may have failed in the meantime.

        Raises:
            Exception: the script cannot be started.
        """
        adopt_orphans()
        self._own.mkdir(parents=True, exist_ok=True)
        self._manager = manager = ProcessManager(self.plan, self.link)
        keeper = Keeper(RunDirectory(Path(self.plan.run_dir)).memory, self.plan.worker)
        saver = None
        if manager.launcher is None:  # which otherwise keeps the state itself
            with contextlib.suppress(OSError):  # a script runs without it
                saver = StateSaver(self.plan, self.link, self._orders, keeper)
        context = WorkerContext(
            self.plan,
            self.link,
            self._orders,
            self._alarm,
            manager,
            self._relay,
            self._relayed,
            keeper,
            WarmRecovery(manager, self.link.meetings, self._alarm),
            saver,
        )
        if self.plan.join is None:
            Spare(context).wait()
        generation = 0
        while True:
            self._join = join = self._orders.wait_for_join(after=generation)
            generation = join.generation
            self._membership = membership = Membership(
                join, context, self._left_at, self._membership
            )
            end = membership.run()
            if saver is not None:
                saver.stand_by()
            if isinstance(end, WorkerOutcome):
                self.link.send(Finished(generation=generation, outcome=end))
                self._orders.wait_for_join(after=generation)
                membership.leave()
            else:
                membership.leave()
                self._report_parked(generation, end)
                if late := membership.await_late_failure():
                    self._report_parked(generation, late)

    def send(self, message: Rendezvous, /) -> None:
        """Queue a rendezvous key for the agent. Called on the relay's thread."""
        self._relayed.append(message)
        self._alarm.ring()

    def _handle_message(self, message: ToWorker) -> None:
        if isinstance(message, Exec):
            launch = self._manager.launch if self._manager is not None else None
            start_exec(message, self.plan.control_path, lambda: launch)
            return
        self._relay.take(message)
        self._orders.take(message)

    def _waiting_s(self) -> float:
        return self._membership.status.waiting_s if self._membership is not None else 0.0

    def _report_parked(self, generation: int, end: Departure) -> None:
        """Report to the agent that this worker has left ``generation`` and is waiting for the next one."""
        self._left_at = host_time()
        self.link.send(
            Parked(
                generation=generation,
                step=self.step,
                at=self._left_at,
                reason=end.reason,
                has_state=False,
                program_end=end.program_end,
            )
        )

    def _hello(self) -> Hello:
        return hello_of(self.plan, self._join, self.step)


def _failure(error: Exception) -> WorkerFailure:
    return WorkerFailure(
        kind=kind_of(error),
        error=summary_of(error),
        traceback=traceback_of(error),
        at=host_time(),
    )
