"""Two ranks as processes, of which rank 0 leaves its group or exits at an awkward moment.

``main`` is rank 0 of the case that its argument names. It forks rank 1, and ends through the interpreter's own shutdown.
"""

from __future__ import annotations

import atexit
import ctypes
import importlib
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from multiprocessing import Pipe
from multiprocessing.connection import Connection
from types import ModuleType
from unittest import mock

import torch

from chaos.pidfds import pidfd_open, pidfd_send_signal
from distroml.runtime.training.communication import threads
from distroml.runtime.training.communication.backends import gloo
from distroml.runtime.training.communication.backends.gloo import RankGroup
from distroml.runtime.training.communication.backends.pending import Operation
from distroml.runtime.training.communication.rendezvous import CollectiveBroken

PR_SET_PDEATHSIG = 1
LIMIT_S = 30
DELAY_S = 0.2
"""For how long a thread is held up, as on a busy host."""


def _open(rank: int, other: Connection) -> RankGroup:
    def exchange(key: str, value: bytes) -> None:
        other.send({key: value})
        group.store.feed(other.recv())

    group = RankGroup(1, rank, 2, "127.0.0.1", exchange)
    group.open()
    return group


def _gloo_threads() -> int:
    names = []
    for thread in os.listdir("/proc/self/task"):
        with suppress(OSError), open(f"/proc/self/task/{thread}/comm") as name:
            names.append(name.read())
    return sum("gloo" in name for name in names)


def _await_gloo_threads(most: int) -> None:
    while _gloo_threads() > most:  # the process has a limit
        time.sleep(0.01)


def _stay_in_torch() -> None:
    ends_s, values = time.monotonic() + DELAY_S, torch.ones(200, 200)
    while time.monotonic() < ends_s:
        values.mm(values)


def _during_shutdown(work: Callable[[], object] = lambda: None) -> None:
    """Call ``work`` once other threads may no longer take the GIL, and give them time to try."""

    class Last:
        def __del__(self, sleep=time.sleep, delay_s=DELAY_S, write=os.write) -> None:
            work()
            sleep(delay_s)
            write(1, b"done\n")

    sys.modules["last"] = ModuleType("last")
    sys.modules["last"].last = Last()


def _close_with_a_stuck_collective(group: RankGroup) -> None:
    """Gloo stays in a collective whose message was cut off halfway. So it does if its sockets stay open."""

    def let_others_run(frame, event, argument):
        if frame.f_code is RankGroup.close.__code__:
            time.sleep(DELAY_S / 4)
            return let_others_run
        return None

    gloo.shut_down = lambda *args, **kwargs: 0
    group.all_gather_async(torch.zeros(1))
    sys.settrace(let_others_run)
    group.close()
    sys.settrace(None)


def stuck_collective(group: RankGroup, other: Connection) -> None:
    if group.rank == 0:
        with mock.patch.object(threads, "GRACE_S", 0.0):
            _close_with_a_stuck_collective(group)
        stuck = _gloo_threads()
    following = _open(group.rank, other)
    if group.rank == 1:
        other.send("connected")
        other.recv()
    other.recv()
    following.close()
    _await_gloo_threads(stuck)
    _during_shutdown()


def late_callback(group: RankGroup, other: Connection) -> None:
    release = Operation.release

    def release_slowly(self: Operation, error: str | None) -> None:
        release(self, error)
        _stay_in_torch()

    if group.rank == 1:
        other.recv()
        group.all_gather(torch.zeros(1))
        return
    Operation.release = release_slowly
    pending = group.all_gather_async(torch.zeros(1))
    other.send("begun")  # only now, so that the callback runs in Gloo's thread
    pending.wait()
    _during_shutdown()


def _lose_rank_1_during_shutdown(group: RankGroup, other: Connection) -> None:
    if group.rank == 0:
        _during_shutdown(other.close)


def unfinished_collective(group: RankGroup, other: Connection) -> None:
    if group.rank == 0:
        group.all_gather_async(torch.zeros(1))
    _lose_rank_1_during_shutdown(group, other)


def unfinished_message(group: RankGroup, other: Connection) -> None:
    if group.rank == 0:
        threading.Thread(target=group.recv, args=(torch.zeros(1), 1), daemon=True).start()
        while group.blocked_since_s is None:
            time.sleep(0.01)
    _lose_rank_1_during_shutdown(group, other)


def busy_thread(group: RankGroup, other: Connection) -> None:
    def work() -> None:
        while True:
            with threads.inside_torch():
                began.set()
                _stay_in_torch()

    if group.rank == 0:
        began = threading.Event()
        threading.Thread(target=work, daemon=True).start()
        began.wait()
        _during_shutdown()


def waiting_peer(group: RankGroup, other: Connection) -> None:
    """Rank 1 must not fail before rank 0 has ended, or it could be blamed."""
    if group.rank == 0:
        other.recv()
        _during_shutdown()
        return
    parent = pidfd_open(os.getppid())
    other.send("waiting")
    with suppress(CollectiveBroken):
        group.barrier()
    with suppress(ProcessLookupError):  # without effect on a process that is already ending
        pidfd_send_signal(parent, signal.SIGKILL)


def last_message(group: RankGroup, other: Connection) -> None:
    """Rank 0 exits while a part of its message is still in its socket."""
    values = torch.ones(100_000)
    if group.rank == 0:
        peer = other.recv()
        os.waitid(os.P_PID, peer, os.WSTOPPED)
        group.send(values, 1)
        return
    request = group.recv_async(values, 0)
    ctypes.CDLL(None).prctl(PR_SET_PDEATHSIG, signal.SIGCONT)
    other.send(os.getpid())
    os.kill(os.getpid(), signal.SIGSTOP)
    request.wait()
    os.write(1, b"done\n")


def early_exit_handler(group: RankGroup, other: Connection) -> None:
    if group.rank == 1:
        group.barrier()
        return
    threads.skip_at_exit()
    atexit.register(group.barrier)
    importlib.reload(threads)  # as if it were imported only now
    group.threads.stop_at_exit(group._stop_threads)
    _during_shutdown()


def forked_child(group: RankGroup, other: Connection) -> None:
    if group.rank == 0:
        if (child := os.fork()) == 0:
            atexit._run_exitfuncs()
            os._exit(0)
        os.waitpid(child, 0)
        _during_shutdown()
    group.barrier()


def main() -> None:
    threads.GRACE_S = 2 * LIMIT_S  # all threads must really end
    ends = Pipe()
    rank = int(os.fork() == 0)
    signal.alarm(LIMIT_S)
    ends[1 - rank].close()
    group = _open(rank, ends[rank])
    # As in a job, where the thread that listens to the worker keeps the group to the end.
    threading.Thread(target=lambda *_: signal.pause(), args=(group, ends), daemon=True).start()
    with suppress(EOFError):
        globals()[sys.argv[1]](group, ends[rank])
        if rank == 0:
            sys.exit(0)
        ends[rank].recv()
    os._exit(1)
