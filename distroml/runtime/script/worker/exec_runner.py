"""A standalone program that runs one ``distroml exec`` command and cleans up all its processes.

It runs under ``python -I -S``. Its standard input is a socket to the agent, over which it receives the command's three
standard streams and sends the exit code. When the agent closes the socket or dies, the command is terminated. This
process adopts the command's orphans, because the worker would mistake them for the script's.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import select
import signal
import socket
import subprocess
import sys
import time

PR_SET_PDEATHSIG = 1
PR_SET_CHILD_SUBREAPER = 36
GRACE_S = 2.0
"""The delay between SIGTERM and SIGKILL."""
END_TIMEOUT_S = 30.0
POLL_S = 0.005
NOT_EXECUTABLE_EXIT, NOT_FOUND_EXIT = 126, 127
"""The exit codes that a shell uses for the same errors."""

_prctl = ctypes.CDLL(None).prctl


def main(command: list[str]) -> None:
    agent = socket.socket(fileno=0)
    _, streams, _, _ = socket.recv_fds(agent, 1, 3)
    if len(streams) == 3:
        _prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
        try:
            exit_code = _run(command, streams, agent)
        finally:
            _kill_children()
        agent.sendall(bytes([exit_code]))


def _run(command: list[str], streams: list[int], agent: socket.socket) -> int:
    woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])  # the workers of distroml-run block some
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
    try:
        process = subprocess.Popen(
            command,
            stdin=streams[0],
            stdout=streams[1],
            stderr=streams[2],
            env=_given_environment(),
            start_new_session=True,
            preexec_fn=_become_command,
        )
    except OSError as error:
        advice = "; a line for a shell goes after sh -c" if " " in command[0] else ""
        text = (
            f"distroml: '{command[0]}' cannot be run on the job's node: {error.strerror}{advice}\n"
        )
        os.write(streams[2], os.fsencode(text[-select.PIPE_BUF :]))
        return NOT_FOUND_EXIT if isinstance(error, FileNotFoundError) else NOT_EXECUTABLE_EXIT
    finally:
        for stream in streams:
            os.close(stream)
    while (exit_code := _reap().get(process.pid)) is None:
        if agent.fileno() in select.select([agent.fileno(), woken], [], [])[0]:
            os.killpg(process.pid, signal.SIGTERM)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(GRACE_S)
            return 128 + signal.SIGTERM
        os.read(woken, select.PIPE_BUF)
    return exit_code if exit_code >= 0 else 128 - exit_code


def _become_command() -> None:
    _prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    # At the job's memory limit, the kernel should kill the command rather than the training.
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "w") as score:
        score.write("1000")


def _given_environment() -> dict[bytes, bytes]:
    """Return this process's initial environment, without the locale that Python may have added."""
    with open("/proc/self/environ", "rb") as file:
        pairs = [entry.partition(b"=") for entry in file.read().split(b"\0") if entry]
    return {name: value for name, _, value in pairs}


def _reap() -> dict[int, int]:
    """Reap the children that have exited, and return their exit codes by pid."""
    exit_codes = {}
    with contextlib.suppress(ChildProcessError):
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            exit_codes[child[0]] = os.waitstatus_to_exitcode(child[1])
    return exit_codes


def _kill_children() -> None:
    """Kill all descendants, repeating as orphans are reparented to this process."""
    deadline_s = time.monotonic() + END_TIMEOUT_S
    while (children := _children()) and time.monotonic() < deadline_s:
        for pid in children:
            with contextlib.suppress(OSError):
                os.kill(pid, signal.SIGKILL)
        time.sleep(POLL_S)
        _reap()


def _children() -> list[int]:
    children = []
    for name in filter(str.isdigit, os.listdir("/proc")):
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as file:
            if int(file.read().rpartition(b") ")[2].split()[1]) == os.getpid():
                children.append(int(name))
    return children


if __name__ == "__main__":
    with contextlib.suppress(ConnectionError):  # the agent has hung up
        main(sys.argv[1:])
