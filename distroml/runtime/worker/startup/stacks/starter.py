"""The starter process, which reports on a worker's behalf until that exists, and then mirrors its exit.

To the node's forkserver the starter is the worker. The real one joins its process group, so whoever kills that group kills both.
"""

from __future__ import annotations

import contextlib
import os
import resource
import signal
import socket
import threading
import time

from msgspec.structs import replace

from distroml.errors import DistroMLError
from distroml.model.reports import WorkerFailure, WorkerPhase, kind_of
from distroml.runtime.control.forkserver_messages import Spawn
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import Exec, Failed, Hello, Join, ToWorker, WorkerPlan
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.error_text import printed, summary_of, traceback_of
from distroml.runtime.control.worker_side.link import ControlLink, Position, hello_of
from distroml.runtime.script.worker.execs import start_exec
from distroml.runtime.worker.startup.stacks.client import StackClient
from distroml.runtime.workspace.provisioning import stack_for

FAILED_EXIT = 1
SPARE_PAUSE_S = 60.0
"""How long a spare without a rank delays reporting a failure, so that the agent does not respawn it in a loop."""


def main(spawn: Spawn, log: int, heir: socket.socket) -> int:
    """Run the worker in its job's own Python environment, wait for it, and return its exit code."""
    starter = _Starter(spawn.plan)
    try:
        starter.report_progress()
        stack = stack_for(spawn.plan, starter.link, starter.report_progress)
        client = StackClient(spawn.plan, stack)
        client.reserve(starter.report_progress)
    except Exception as error:
        starter.report_failure(error)
        return FAILED_EXIT
    starter.link.close()
    client.start(replace(spawn, plan=starter.plan, needs_starter=False), log, heir)
    status = client.wait()
    if status is None:
        say("distroml: the forkserver of the job's stack has ended, and this worker with it")
        status = -signal.SIGKILL
    if status < 0:
        _die_of(-status)
    return status


class _Starter:
    """The connection to the agent on behalf of a worker that does not exist yet.

    Only ``Join`` is stored for the worker, because the agent repeats its other orders.
    """

    def __init__(self, plan: WorkerPlan) -> None:
        self.plan = replace(plan, starter=os.getpid())
        self._began_s = time.monotonic()
        self._was_assigned = threading.Event()
        self._reported: Position | None = None
        self.link = ControlLink(plan.control_path, self._take, hello=self._hello)

    def report_progress(self) -> None:
        """Report that the startup is still in progress. Builds and imports have their own time limits."""
        join, lasted_s = self.plan.join, int(time.monotonic() - self._began_s)
        position = Position(0, WorkerPhase.SPAWNING, 0, 0, signs_of_life=lasted_s)
        if join is not None:
            position = position._replace(generation=join.generation, step=join.steps_done)
        if position != self._reported:
            self._reported = position
            self.link.phase(position)

    def report_failure(self, error: Exception) -> None:
        say(f"distroml: {error}" if isinstance(error, DistroMLError) else printed(error))
        if self.plan.join is None:
            self._was_assigned.wait(SPARE_PAUSE_S)
        failure = WorkerFailure(
            kind=kind_of(error),
            error=summary_of(error),
            traceback=traceback_of(error),
            at=host_time(),
        )
        self.link.send(Failed(failure=failure, step=self._hello().step))
        self.link.flush()

    def _take(self, message: ToWorker) -> None:
        if isinstance(message, Join):
            self.plan = replace(self.plan, join=message)
            self._was_assigned.set()
        elif isinstance(message, Exec):
            start_exec(message, self.plan.control_path, lambda: None)

    def _hello(self) -> Hello:
        join = self.plan.join
        return hello_of(self.plan, join, join.steps_done if join else 0)


def _die_of(number: int) -> None:
    """End by a signal, without a core dump that could replace the worker's."""
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    with contextlib.suppress(OSError):  # SIGKILL has no handler
        signal.signal(number, signal.SIG_DFL)
    signal.raise_signal(number)
