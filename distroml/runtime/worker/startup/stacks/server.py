"""The forkserver for a job's own Python environment: imports PyTorch once, and forks a worker per starter process.

On a starter's connection:

1. The new process sends ``Ready``. If the imports have failed, the forkserver sends ``Unfit`` instead.
2. The starter sends two descriptors and its ``Spawn``. Only the new process reads them, so no later one inherits a secret.
3. The forkserver sends ``Exited`` when the worker has ended. If the starter ends first, the worker is killed.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import os
import select
import signal
import socket
import sys
import time
from pathlib import Path
from typing import Final, NoReturn

from distroml.common.decoders import decode_msgpack
from distroml.runtime.control.forkserver_messages import Exited, Ready, Spawn, Unfit
from distroml.runtime.control.messages import encode_frame
from distroml.runtime.control.protocol import WORKER_PROTOCOL
from distroml.runtime.control.worker_side.console import say
from distroml.runtime.control.worker_side.error_text import printed, summary_of
from distroml.runtime.storage.stores.opening import preload as preload_store
from distroml.runtime.worker.startup import forked
from distroml.runtime.worker.startup.preloading import preload
from distroml.runtime.worker.startup.stacks.registry import Entry

NAME: Final = "stack-forks"
"""The process name that ``ps`` shows."""
IMPORT_TIMEOUT_S: Final = 600
"""The time limit for imports. The first import in a new environment compiles thousands of files."""
CHECK_EVERY_S: Final = 0.5


class StackForkserver:
    """The event loop that forks a worker for each starter process that connects.

    Once it has no workers, it exits after ``idle_s`` seconds, or earlier if too many other forkservers are idle or the
    node's forkserver is gone.
    """

    def __init__(
        self, listener: socket.socket, entry: Entry, *, node_pid: int, idle_s: float, warning: str
    ) -> None:
        self._listener, self._entry = listener, entry
        self._node_pid, self._idle_s, self._warning = node_pid, idle_s, warning
        self._starters: dict[int, socket.socket] = {}
        """The starters' connections, by the pid of their worker."""
        self._idle_since_s = time.monotonic()
        self._poll = select.poll()

    def run(self) -> None:
        woken, wake = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wake, warn_on_full_buffer=False)
        self._poll.register(woken, select.POLLIN)
        self._poll.register(self._listener, select.POLLIN)
        while True:
            events = dict(self._poll.poll(None if self._starters else CHECK_EVERY_S * 1000))
            for pid, starter in self._starters.items():
                if starter.fileno() in events:
                    self._poll.unregister(starter)
                    os.kill(pid, signal.SIGKILL)
            if woken in events:
                os.read(woken, 4096)
                self._reap()
            if self._listener.fileno() in events:
                self._fork()
            if not self._starters and not self._may_stay():
                self._entry.set_idle(False)
                return

    def _fork(self) -> None:
        parent, (starter, _) = os.getpid(), self._listener.accept()
        try:
            pid = os.fork()
        except OSError as error:
            say(f"fork: {error.strerror}")
            starter.close()
            return
        if pid == 0:
            _become_worker(starter, parent, self._warning)
        self._starters[pid] = starter
        self._poll.register(starter, select.POLLHUP)
        self._entry.set_idle(False)

    def _reap(self) -> None:
        for pid in list(self._starters):
            has_ended, status = os.waitpid(pid, os.WNOHANG)
            if not has_ended:
                continue
            with self._starters.pop(pid) as starter, contextlib.suppress(OSError, KeyError):
                self._poll.unregister(starter)  # unless it has hung up
                exited = Exited(pid=pid, status=os.waitstatus_to_exitcode(status))
                starter.sendall(encode_frame(exited))
            if not self._starters:
                self._idle_since_s = time.monotonic()
                self._entry.set_idle(True)

    def _may_stay(self) -> bool:
        is_recent = time.monotonic() - self._idle_since_s < self._idle_s
        return is_recent and _exists(self._node_pid) and self._entry.may_stay_idle()


def _become_worker(starter: socket.socket, parent: int, warning: str) -> NoReturn:
    try:
        forked.leave_forkserver(parent)
        forked.close_inherited(but_for=[starter.fileno()])
        with starter, starter.makefile("rb") as rest:
            starter.sendall(encode_frame(Ready(pid=os.getpid(), torch_warning=warning)))
            _, (log, heir), _, _ = socket.recv_fds(starter, 1, 2)
            spawn = decode_msgpack(rest.read(), type=Spawn)
        for descriptor in (log, heir):
            os.set_inheritable(descriptor, False)
        if spawn.plan.spec.saves:
            preload_store(spawn.plan.spec.checkpointing.store)
        forked.become_worker(spawn, log, socket.socket(fileno=heir), parent)
    finally:
        os._exit(forked.CRASHED_EXIT)


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except OSError as error:
        return isinstance(error, PermissionError)  # under project users, it is root's
    return True


def _turn_away(listener: socket.socket, reason: str) -> None:
    """Reject all pending connections with an ``Unfit`` message that contains ``reason``."""
    while select.select([listener], [], [], 0)[0]:
        with listener.accept()[0] as starter, contextlib.suppress(OSError):
            starter.sendall(encode_frame(Unfit(reason=reason)))


def main() -> NoReturn:
    parser = argparse.ArgumentParser(description="forks DistroML workers in a job's own stack")
    parser.add_argument(
        "--protocol", type=int, required=True, help="the node's worker protocol version"
    )
    parser.add_argument(
        "--listener", type=int, required=True, help="descriptor of the listening socket"
    )
    parser.add_argument(
        "--entry", type=Path, required=True, help="path of this server's files, without a suffix"
    )
    parser.add_argument("--node-pid", type=int, required=True, help="pid of the node's forkserver")
    parser.add_argument(
        "--idle-s", type=float, required=True, help="exit after this many seconds without workers"
    )
    parser.add_argument("--store", required=True, help="store whose client libraries to preload")
    args = parser.parse_args()
    if args.protocol != WORKER_PROTOCOL:
        sys.exit("another version of DistroML has been installed on the node; restart the node")
    listener = socket.socket(fileno=args.listener)
    listener.set_inheritable(False)
    forked.set_name(NAME)
    signal.alarm(IMPORT_TIMEOUT_S)
    gc.disable()
    try:
        warning = preload()
    except Exception as error:
        say(printed(error))
        _turn_away(listener, summary_of(error))
        os._exit(1)
    preload_store(args.store)
    gc.collect()
    gc.freeze()  # or the collector would copy the pages that workers share
    gc.enable()
    signal.alarm(0)
    entry = Entry(args.entry)
    StackForkserver(
        listener, entry, node_pid=args.node_pid, idle_s=args.idle_s, warning=warning
    ).run()
    os._exit(0)  # unloading torch takes half a second


if __name__ == "__main__":
    main()
