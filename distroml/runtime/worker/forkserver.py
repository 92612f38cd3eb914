"""A small process that has torch imported and forks workers from itself: ``... .forkserver --fd N --listen PATH``.

Importing torch takes seconds, a fork milliseconds. The agent starts one forkserver, hands it one end
of a Unix socket pair as descriptor N, and sends ``Spawn``; it gets ``Ready``, ``Spawned``, ``SpawnFailed`` and
``Exited`` back (``runtime.control.messages``). The forkserver stays single-threaded, since only then is a fork safe.

If the agent sends ``Close``, or dies and has no successor within ``AGENT_GRACE_S``, the forkserver
kills each worker with its process group and exits. A successor connects to PATH and adopts the
existing workers. A worker is killed by the kernel when the forkserver dies.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import os
import select
import selectors
import signal
import socket
import sys
import time
from collections import deque
from pathlib import Path
from typing import NoReturn

from distroml.common.host import open_files
from distroml.model import levels
from distroml.runtime.control.forkserver_messages import (
    Close,
    Exited,
    FromForkserver,
    Ready,
    Running,
    Spawn,
    Spawned,
    SpawnFailed,
    Unfit,
)
from distroml.runtime.control.messages import AGENT_GRACE_S, FrameReader, encode_frame
from distroml.runtime.control.worker_side.final_message import FinalMessage
from distroml.runtime.storage.stores.opening import preload as preload_store
from distroml.runtime.worker.startup.forked import become_worker
from distroml.runtime.worker.startup.next_worker import NextWorker
from distroml.runtime.worker.startup.preloading import preload, preload_for_scripts, why_unfit

READ_BYTES = 65_536
MAX_WORKERS = 1024
MAX_UNSENT_FRAMES = 16_384
FORK_AHEAD_AFTER_S = 0.4
"""The delay before pre-forking the next worker, which leaves the latest one time for its first step."""
LOG_MODE = 0o600
"""The permissions of a worker's log. It may contain secrets, which are masked only when it is read."""


class Forkserver:
    """The event loop that forks workers for the agent and reports their exits.

    Args:
        agent: connected stream socket to the agent.
        listener: where the next agent connects; without it everything ends with the first agent.
        isolation, torch_warning, without_torch: see ``Ready``.
    """

    def __init__(
        self,
        agent: socket.socket,
        listener: socket.socket | None = None,
        isolation: str = "",
        torch_warning: str = "",
        without_torch: str = "",
    ) -> None:
        self._without_torch = without_torch
        self._isolation, self._torch_warning = isolation, torch_warning
        self._agent: socket.socket | None = agent
        self._listener = listener
        self._frames: FrameReader[Spawn | Close] = FrameReader(Spawn | Close)
        self._unsent: deque[bytes] = deque()
        self._workers: dict[int, Running] = {}
        self._last_words: dict[int, FinalMessage] = {}
        self._next: NextWorker | None = None
        self._fork_ahead_s: float | None = time.monotonic()
        self._orphaned_s: float | None = None
        self._selector = selectors.DefaultSelector()
        self._wake_read, self._wake_write = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._pid = os.getpid()

    def run(self) -> NoReturn:
        """Serve until the last agent is gone."""
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(self._wake_write, warn_on_full_buffer=False)
        self._selector.register(self._wake_read, selectors.EVENT_READ)
        if self._listener is not None:
            self._listener.setblocking(False)
            self._selector.register(self._listener, selectors.EVENT_READ)
        assert self._agent is not None  # it has not been served yet
        self._serve(self._agent)
        while True:
            waits_s = [
                wait_s
                for wait_s in (self._orphan_timeout_s(), self._fork_ahead())
                if wait_s is not None
            ]
            for key, events in self._selector.select(min(waits_s, default=None)):
                if key.fileobj == self._wake_read:
                    with contextlib.suppress(BlockingIOError):
                        os.read(self._wake_read, READ_BYTES)
                    self._reap()
                elif key.fileobj is self._listener:
                    self._accept()
                elif key.fileobj is self._agent:
                    if events & selectors.EVENT_WRITE:
                        self._flush()
                    if events & selectors.EVENT_READ and key.fileobj is self._agent:
                        self._receive()

    # --- the agent ---------------------------------------------------------------------------------------------

    def _serve(self, agent: socket.socket) -> None:
        """Serve this agent from now on, first notifying it about the workers in chronological
        order."""
        ended = list(self._unsent)
        self._agent, self._orphaned_s = agent, None
        self._frames = FrameReader(Spawn | Close)
        self._unsent.clear()
        agent.setblocking(False)
        self._selector.register(agent, selectors.EVENT_READ)
        self._unsent.extend(encode_frame(worker) for worker in self._workers.values())
        self._unsent.extend(ended)
        self._send(
            Ready(
                pid=self._pid,
                level=levels.NEWEST,
                isolation=self._isolation,
                torch_warning=self._torch_warning,
                without_torch=self._without_torch,
            )
        )

    def _accept(self) -> None:
        assert self._listener is not None  # it is selected only if it exists
        try:
            agent, _ = self._listener.accept()
        except OSError:
            return
        if self._agent is not None:
            # Agents lock their data directory, so the previous one is dead even though we have not
            # read its EOF yet.
            self._drop_agent()
        self._serve(agent)

    def _drop_agent(self) -> None:
        if self._agent is not None:
            self._selector.unregister(self._agent)
            self._agent.close()
            self._agent = None
        self._unsent.clear()  # a successor is notified of all workers again

    def _agent_is_gone(self) -> None:
        """Handle the agent's death: wait for a successor if there are workers to adopt, or else exit."""
        self._drop_agent()
        if self._listener is None or not self._workers:
            self._end()
        self._orphaned_s = time.monotonic()

    def _orphan_timeout_s(self) -> float | None:
        if self._orphaned_s is None:
            return None
        left_s = self._orphaned_s + AGENT_GRACE_S - time.monotonic()
        if left_s <= 0:
            self._end()
        return left_s

    def _receive(self) -> None:
        assert self._agent is not None  # it is selected only if it exists
        try:
            data = self._agent.recv(READ_BYTES)
        except BlockingIOError:
            return
        except OSError:
            data = b""
        if not data:
            self._agent_is_gone()
            return
        for message in self._frames.feed(data):
            if isinstance(message, Close):
                self._end()
            self._spawn(message)

    def _send(self, message: FromForkserver) -> None:
        self._unsent.append(encode_frame(message))
        if len(self._unsent) > MAX_UNSENT_FRAMES:
            self._end()
        self._flush()

    def _flush(self) -> None:
        if self._agent is None:
            return
        try:
            while self._unsent:
                frame = self._unsent[0]
                sent = self._agent.send(frame)
                if sent < len(frame):
                    self._unsent[0] = frame[sent:]
                else:
                    self._unsent.popleft()
        except BlockingIOError:
            pass
        except OSError:
            self._agent_is_gone()
            return
        wanted = selectors.EVENT_READ | (selectors.EVENT_WRITE if self._unsent else 0)
        self._selector.modify(self._agent, wanted)

    def _end(self) -> NoReturn:
        """End all workers and this process: there is no agent any more."""
        for pid in self._workers:
            _kill_group(pid)
        os._exit(0)

    # --- workers -----------------------------------------------------------------------------------------------

    def _spawn(self, spawn: Spawn) -> None:
        plan = spawn.plan
        run_id, worker = plan.run_id, plan.worker
        if len(self._workers) >= MAX_WORKERS:
            full = f"there are {MAX_WORKERS} workers already"
            self._send(SpawnFailed(run_id=run_id, worker=worker, reason=full))
            return
        try:
            log = os.open(plan.log_path, os.O_WRONLY | os.O_APPEND | os.O_CREAT, LOG_MODE)
        except OSError as error:
            why = f"log {plan.log_path}: {error.strerror}"
            self._send(SpawnFailed(run_id=run_id, worker=worker, reason=why))
            return
        if plan.spec.saves:
            preload_store(plan.spec.checkpointing.store)
        try:
            pid = self._fork(spawn, log)
        except OSError as error:
            why = f"fork: {error.strerror}"
            self._send(SpawnFailed(run_id=run_id, worker=worker, reason=why))
            return
        finally:
            os.close(log)
        self._workers[pid] = Running(
            job_id=plan.job_id, run_id=run_id, worker=worker, pid=pid, log_path=plan.log_path
        )
        # Both sides do this, so that the group exists before Spawned is sent and before the child runs on.
        with contextlib.suppress(OSError):
            os.setpgid(pid, pid)
        self._send(Spawned(run_id=run_id, worker=worker, pid=pid))

    def _fork(self, spawn: Spawn, log: int) -> int:
        waiting, self._next = self._next, None
        self._fork_ahead_s = time.monotonic() + FORK_AHEAD_AFTER_S
        if waiting is not None:
            if waiting.takes(spawn, log):
                self._last_words[waiting.pid] = waiting.last_words
                return waiting.pid
            waiting.end()
        last_words = FinalMessage()
        with last_words.channel as heir:
            pid = os.fork()
            if pid == 0:
                become_worker(spawn, log, heir, self._pid)
        self._last_words[pid] = last_words
        return pid

    def _fork_ahead(self) -> float | None:
        """Pre-fork the next worker if that is due. Otherwise return the seconds until it is, if scheduled."""
        if self._fork_ahead_s is None:
            return None
        if (left_s := self._fork_ahead_s - time.monotonic()) > 0:
            return left_s
        self._fork_ahead_s = None
        with contextlib.suppress(OSError):  # the next spawn tries again, and reports to the agent
            self._next = NextWorker(example=next(reversed(self._workers), None))
        return None

    def _reap(self) -> None:
        while self._workers or self._next:
            ended = os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOHANG | os.WNOWAIT)
            if ended is None:
                break
            pid = ended.si_pid
            if self._next is not None and pid == self._next.pid:
                self._next.end()
                self._next = None
                continue
            # What the worker started itself ends with it; before reaping, while the id is still its own.
            _kill_group(pid)
            _, status = os.waitpid(pid, 0)
            worker = self._workers.pop(pid)
            with contextlib.closing(self._last_words.pop(pid)) as last_words:
                last_words.pass_on()
            if self._agent is None:  # the next one has to learn who that was
                self._unsent.append(encode_frame(worker))
            self._send(Exited(pid=pid, status=os.waitstatus_to_exitcode(status)))
        if self._agent is None and not self._workers:
            self._end()  # nothing is left that another agent could adopt


def _kill_group(pid: int) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(pid, signal.SIGKILL)


def _is_gone(agent: socket.socket) -> bool:
    """Return whether the agent has closed its socket, even if unread messages remain."""
    poll = select.poll()
    poll.register(agent, select.POLLHUP)
    return bool(poll.poll(0))


def _listen(path: Path) -> socket.socket:
    """Create a listening Unix socket that only this user can connect to."""
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    mask = os.umask(0o177)
    try:
        listener.bind(str(path))
    finally:
        os.umask(mask)
    listener.listen(1)
    return listener


def main() -> NoReturn:
    """Parse the command line, preload the workers' modules, and run the forkserver."""
    parser = argparse.ArgumentParser(description="forks DistroML workers; started by distroml-node")
    parser.add_argument("--fd", type=int, required=True, help="descriptor of the agent's socket")
    parser.add_argument("--listen", type=Path, help="Unix socket at which the next agent connects")
    parser.add_argument("--open-files", type=int, help="how many files a worker may have open")
    parser.add_argument(
        "--isolation", default="", help="fingerprint of the isolation settings, reported to agents"
    )
    parser.add_argument(
        "--without-torch", default="", help="do not import torch, and report this reason"
    )
    args = parser.parse_args()
    if args.open_files is not None:
        open_files.inherit(args.open_files)
    agent = socket.socket(fileno=args.fd)
    # Out of the terminal's session: its signals are the agent's to handle.
    with contextlib.suppress(PermissionError):
        os.setsid()
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.disable()  # collections would take a sixth of the time of the imports
    try:
        preload_for_scripts()
        torch_warning = "" if args.without_torch else preload()
    except BaseException as error:
        with contextlib.suppress(OSError):
            agent.sendall(encode_frame(Unfit(reason=why_unfit(error))))
        raise
    gc.collect()
    gc.freeze()  # keeps the collector from touching, and so copying, the pages shared with workers
    gc.enable()
    if _is_gone(agent):
        sys.exit(0)  # a new agent has its own forkserver by now, which owns the socket
    listener = _listen(args.listen) if args.listen else None
    Forkserver(agent, listener, args.isolation, torch_warning, args.without_torch).run()


if __name__ == "__main__":
    main()
