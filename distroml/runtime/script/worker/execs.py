"""The worker side of ``distroml exec``: starting a command runner and connecting it to the agent."""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path

import msgspec

from distroml.runtime.control.messages import Exec, ExecReply
from distroml.runtime.control.sockets import exec_path
from distroml.runtime.control.worker_side import data_waits
from distroml.runtime.script.worker.processes import torchrun_env
from distroml.runtime.script.worker.processes.descendants import apart
from distroml.runtime.script.worker.processes.program import Launch

CONNECT_TIMEOUT_S = 5.0
MAX_PROBLEM_CHARS = 500
_RUNNER = str(Path(__file__).with_name("exec_runner.py"))


def start_exec(order: Exec, control_path: str, launch: Callable[[], Launch | None]) -> None:
    """Start a ``distroml exec`` command in the background.

    This function never raises, because a command that cannot be started must not harm the job.

    Args:
        launch: returns the job's directory and environment, or None while they are being prepared.
    """
    thread = threading.Thread(
        target=_serve, args=(order, control_path, launch), name="exec", daemon=True
    )
    with contextlib.suppress(RuntimeError):  # thread limit reached; the agent will time out
        thread.start()


def own_launch() -> Launch:
    """Return this process's directory and environment, for a worker that runs the job's code itself."""
    return Launch([], torchrun_env.inherited(os.environ, sys.executable), Path.cwd())


def _serve(order: Exec, control_path: str, launch: Callable[[], Launch | None]) -> None:
    with (
        contextlib.suppress(OSError),  # the agent is gone
        contextlib.ExitStack() as running,
        socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as agent,
    ):
        agent.settimeout(CONNECT_TIMEOUT_S)
        agent.connect(str(exec_path(control_path)))
        agent.settimeout(None)
        problem = ""
        try:
            if (job_launch := launch()) is None:
                problem = "its code and packages are still being prepared; try again once it runs"
            else:
                running.enter_context(apart(lambda: _spawn(job_launch, order.command, agent)))
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            problem = ascii(str(error))[1:-1][:MAX_PROBLEM_CHARS]
        agent.sendall(msgspec.json.encode(ExecReply(order.ticket, problem)) + b"\n")


def _spawn(
    launch: Launch, command: tuple[str, ...], agent: socket.socket
) -> subprocess.Popen[bytes]:
    """Start the runner in a new session, so that it outlives the worker and can terminate the command."""
    container = launch.view.container
    return launch.view.popen(
        [
            container.python if container else sys.executable,
            "-I",
            "-S",
            _RUNNER,
            *_words(launch, command),
        ],
        env=_environment(launch),
        stdin=agent.fileno(),
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )


def _words(launch: Launch, command: tuple[str, ...]) -> list[str]:
    """Return the command's arguments, with ``python`` resolved to the job's interpreter as at submission.

    The interpreter's directory is first on ``PATH``, but may contain only ``python3``.
    """
    first = launch.environment.get("PATH", "").partition(os.pathsep)[0]
    python = launch.view.which("python", first) or launch.view.which("python3", first)
    if python is None and launch.view.container is not None:
        python = launch.view.container.python
    return torchrun_env.command(command, python) if python else list(command)


def _environment(launch: Launch) -> dict[str, str]:
    """Return the job's environment without the variable through which data waits are reported.

    Otherwise a command that waits for a dataset would hide a hang of the script.
    """
    return {k: v for k, v in launch.environment.items() if k != data_waits.VARIABLE}
