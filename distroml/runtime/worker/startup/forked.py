"""Sets up a newly forked worker before the job's code runs: detaches it from the forkserver, and confines it."""

from __future__ import annotations

import contextlib
import ctypes
import faulthandler
import os
import signal
import socket
from collections.abc import Collection
from os import _exit  # the user's code may replace os._exit
from pathlib import Path
from typing import NoReturn

from distroml.common.decoders import decode_msgpack
from distroml.common.host import limits
from distroml.common.host.isolation import sandbox
from distroml.runtime.control.forkserver_messages import Spawn
from distroml.runtime.control.masking import OWN_SECRETS
from distroml.runtime.control.messages import WorkerPlan
from distroml.runtime.control.worker_side import console
from distroml.runtime.control.worker_side.error_text import printed
from distroml.runtime.worker import program

PR_SET_PDEATHSIG = 1
PR_SET_NAME = 15
CRASHED_EXIT = 70
LOST_PARENT_EXIT = 71


def become_worker(spawn: Spawn, log: int, heir: socket.socket, parent: int) -> NoReturn:
    """Run the worker in a forked child and exit. Of the inherited descriptors, only ``log`` and ``heir`` stay open."""
    code = CRASHED_EXIT
    try:
        leave_forkserver(parent)
        _redirect(log, heir.fileno())
        spawn = _unsealed(spawn)
        if spawn.plan.starter:  # it has inherited its confinement
            os.setpgid(0, spawn.plan.starter)
        else:
            _confine(spawn.plan, parent)
        OWN_SECRETS.add(spawn.plan.secrets.values())
        faulthandler.enable(log)
        code = _live(spawn, log, heir)
    except SystemExit as end:  # of a process that the user's code forked
        code = end.code if isinstance(end.code, int) else int(end.code is not None)
    except BaseException as error:
        console.say(printed(error))
    finally:
        # Not sys.exit: threads of Gloo may be blocked, and the program has been shut down gracefully.
        _exit(code)


def leave_forkserver(parent: int) -> None:
    """Start a new process group and reset signal handlers. The process still dies with the forkserver."""
    os.setpgid(0, 0)
    _die_with(parent)
    signal.set_wakeup_fd(-1)
    for number in (signal.SIGCHLD, signal.SIGTERM):
        signal.signal(number, signal.SIG_DFL)
    signal.signal(signal.SIGINT, signal.default_int_handler)
    # An abort shuts sockets down that a thread of Gloo may be about to write to; that must not
    # kill the process.
    signal.signal(signal.SIGPIPE, signal.SIG_IGN)


def close_inherited(but_for: Collection[int]) -> None:
    """Close all descriptors except the standard streams and ``but_for``."""
    for name in os.listdir("/proc/self/fd"):
        if int(name) > 2 and int(name) not in but_for:
            with contextlib.suppress(OSError):
                os.close(int(name))


def set_name(name: str) -> None:
    """Set the process name that ``ps`` shows, truncated to 15 bytes."""
    ctypes.CDLL(None).prctl(PR_SET_NAME, name.encode()[:15], 0, 0, 0)


def _unsealed(spawn: Spawn) -> Spawn:
    if not spawn.sealed:
        return spawn
    data = Path(spawn.sealed).read_bytes()
    os.unlink(spawn.sealed)
    return decode_msgpack(data, type=Spawn)


def _confine(plan: WorkerPlan, parent: int) -> None:
    limits.raise_oom_score()
    limits.attach(os.getpid(), map(Path, plan.cgroups))
    if plan.sandbox is not None:
        sandbox.enter(plan.sandbox)
        _die_with(parent)  # the kernel clears it when the user changes


def _live(spawn: Spawn, log: int, heir: socket.socket) -> int:
    plan = spawn.plan
    if spawn.needs_starter:
        from distroml.runtime.worker.startup.stacks import starter

        set_name("starter")
        return starter.main(spawn, log, heir)
    os.environ.update(spawn.env)
    set_name(f"dml-{plan.worker}")  # not by its rank, which may change
    if plan.spec.script is not None:
        from distroml.runtime.script.worker import entry as script_entry

        return script_entry.main(plan, heir)
    from distroml.runtime.worker import entry

    return entry.main(plan, heir)


def _die_with(parent: int) -> None:
    """Have the kernel kill this process when its parent ends, which may already have happened."""
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
    if os.getppid() != parent:
        os._exit(LOST_PARENT_EXIT)


def _redirect(log: int, heir: int) -> None:
    """Redirect stdin to /dev/null and output to the log, and close other descriptors except ``log`` and ``heir``."""
    nothing = os.open(os.devnull, os.O_RDONLY)
    os.dup2(nothing, 0)
    os.dup2(log, 1)
    os.dup2(log, 2)
    close_inherited(but_for=(log, heir))
    console.attach(log)
    program.open_streams()
