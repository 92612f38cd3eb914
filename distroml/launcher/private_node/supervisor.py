"""The process between a launcher and its node. It restarts a node that has crashed, and cleans up when the launcher is gone.

Its stdin is a pipe from the launcher: each line has the arguments with which the node is to run from then on, and the
pipe closes however the launcher ends.
"""

from __future__ import annotations

import contextlib
import json
import os
import select
import signal
import sys
import time
import traceback
from pathlib import Path
from typing import BinaryIO, Final

from distroml.errors import ConfigError
from distroml.launcher.private_node import directory
from distroml.launcher.private_node.carry_over import carry_over
from distroml.node import process
from distroml.node.config.checked import load
from distroml.runtime.script.inside.injected.line import LAUNCHER
from distroml.runtime.script.worker.processes.descendants import (
    KillFailed,
    adopt_orphans,
    die_with_parent,
    end_all,
)

POLL_MS: Final = 200
MAX_CRASHES, CRASH_WINDOW_S = 5, 60.0
_FOR_RANKS: Final = (
    *(signal.SIGTERM, signal.SIGINT, signal.SIGHUP),
    *(signal.SIGQUIT, signal.SIGUSR1, signal.SIGUSR2),
)
"""The signals that the supervisor and its node block, because they are meant for the ranks.

Slurm and systemd signal every process of a job, but the node and its workers must survive while the ranks save.
"""
PENDING_S: Final = 5.0
"""How long such a signal stays pending, so that the launcher can see that it has reached all processes."""


def main(private: Path) -> None:
    signal.pthread_sigmask(signal.SIG_BLOCK, _FOR_RANKS)
    adopt_orphans()
    os.environ[LAUNCHER] = str(private)
    try:
        # Unbuffered, since a buffer would hide lines from poll.
        with open(0, "rb", buffering=0, closefd=False) as launcher:
            while line := launcher.readline():
                if not _keep_running(json.loads(line), launcher):
                    break
    finally:
        # Our own processes all have the variable LAUNCHER, by which ``remove`` finds them. A script's may lack it.
        if not directory.spared_starts(private):
            with contextlib.suppress(KillFailed):
                end_all()
        directory.remove(private)
        _reap()


def _keep_running(arguments: list[str], launcher: BinaryIO) -> bool:
    """Run the node and restart it after crashes, until the launcher has news. Return False if the node cannot run.

    The node's workers outlive it for long enough that the next node can adopt them.
    """
    news = select.poll()
    news.register(launcher, select.POLLIN)
    node, crashes_s = _fork_node(arguments), list[float]()
    pending_since_s: dict[int, float] = {}
    while not news.poll(POLL_MS):
        _forget_old_signals(pending_since_s)
        if (exit_code := _reap().get(node)) is not None:
            now_s = time.monotonic()
            crashes_s = [at_s for at_s in (*crashes_s, now_s) if now_s - at_s < CRASH_WINDOW_S]
            if exit_code == ConfigError.exit_code or len(crashes_s) >= MAX_CRASHES:
                return False
            node = _fork_node(arguments)
    os.kill(node, signal.SIGKILL)
    os.waitpid(node, 0)
    return True


def _forget_old_signals(pending_since_s: dict[int, float]) -> None:
    now_s = time.monotonic()
    for number in signal.sigpending():
        if now_s - pending_since_s.setdefault(number, now_s) >= PENDING_S:
            signal.sigtimedwait([number], 0)
            del pending_since_s[number]


def _reap() -> dict[int, int]:
    """Return the exit codes of the children that have ended, by pid."""
    ended = {}
    with contextlib.suppress(ChildProcessError):
        while (child := os.waitpid(-1, os.WNOHANG))[0]:
            ended[child[0]] = os.waitstatus_to_exitcode(child[1])
    return ended


def _fork_node(arguments: list[str]) -> int:
    if pid := os.fork():
        return pid
    try:
        die_with_parent()
        with contextlib.suppress(ConfigError):  # the node reports it
            carry_over(load(arguments, os.environ))
        process.main(arguments)
    except SystemExit as end:
        os._exit(end.code if isinstance(end.code, int) else 1)
    except Exception:
        traceback.print_exc()
    finally:
        os._exit(1)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
    os._exit(0)  # the launcher waits, and unloading a node's modules takes a while
