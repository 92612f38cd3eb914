"""How a worker learns that it waits for a registered dataset, in whichever of its processes.

That may be the worker itself, its script, or a process of a ``DataLoader``. All find the worker's socket in the
environment, and send it a datagram while they wait and one when the wait is over. One that is lost, or whose sender
dies, does no harm: a wait that nobody renews has ended.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import select
import socket
import threading
import time
from collections.abc import Callable

import msgspec
from msgspec import Struct

from distroml.errors import UNDECODABLE

DATA_WAIT = "data_wait"
"""The metric of a step: seconds that the slowest rank waited."""
VARIABLE = "DISTROML_DATA_WAITS"
"""The socket's name and a token. Anybody on the host can find the name; only the worker's own processes know the token."""
RENEWAL_S = 3.0
"""A wait that was not renewed for so long is over."""
MAX_PROBLEM_CHARS = 400
MAX_DATAGRAM_BYTES = 4096
MAX_WAITERS = 256


class _Wait(Struct, frozen=True, array_like=True):
    """Times are of the host's monotonic clock."""

    word: str
    thread: int
    since_s: float
    at_s: float
    is_over: bool
    problem: str


_thread = threading.local()


def waited_here_s() -> float:
    """The sum of this thread's waits that are over."""
    return float(getattr(_thread, "waited_s", 0.0))


def tell_worker(since_s: float, problem: str = "", *, is_over: bool) -> None:
    """Say that this thread has been waiting since ``since_s`` (monotonic). Never blocks; outside of a job nobody listens."""
    if is_over:
        _thread.waited_s = waited_here_s() + time.monotonic() - since_s
    name, _, word = os.environ.get(VARIABLE, "").partition(":")
    if not name:
        return
    problem = problem[:MAX_PROBLEM_CHARS].encode(errors="replace").decode()
    wait = _Wait(word, threading.get_native_id(), since_s, time.monotonic(), is_over, problem)
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(msgspec.msgpack.encode(wait), socket.MSG_DONTWAIT, f"\0{name}")


class DataWaits:
    """Hears the waits of this process, and of all that it starts from now on. Thread-safe."""

    def __init__(self) -> None:
        name, self._word = f"distroml-waits-{secrets.token_hex(8)}", secrets.token_hex(16)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(f"\0{name}")
        self._socket.setblocking(False)
        self._readable = select.poll()
        self._readable.register(self._socket, select.POLLIN)
        self._lock = threading.Lock()
        self._open: dict[int, _Wait] = {}
        self._waited_s: float | None = None
        self._counted_until_s = 0.0
        os.environ[VARIABLE] = f"{name}:{self._word}"

    def listen(self) -> None:
        """Never returns. The socket holds only a few datagrams, so a thread keeps it empty."""
        while True:
            self._readable.poll()
            with self._lock:
                self._hear()

    def waited_s(self) -> float | None:
        """For how long any of the processes has waited so far; None: none has read a registered dataset."""
        with self._lock:
            self._hear()
            return self._waited_s

    def present(self) -> tuple[float, str]:
        """For how long the oldest wait in progress has lasted, and why a store is unavailable; ``(0, "")`` if none waits."""
        with self._lock:
            now_s = time.monotonic()
            self._open = {n: one for n, one in self._open.items() if now_s - one.at_s < RENEWAL_S}
            waits = sorted(self._open.values(), key=lambda one: one.since_s)
        if not waits:
            return 0.0, ""
        return now_s - waits[0].since_s, next((one.problem for one in waits if one.problem), "")

    def _hear(self) -> None:
        for _ in range(MAX_WAITERS):
            try:
                data = self._socket.recv(MAX_DATAGRAM_BYTES)
            except BlockingIOError:
                return
            with contextlib.suppress(*UNDECODABLE):
                self._take(msgspec.msgpack.decode(data, type=_Wait))

    def _take(self, wait: _Wait) -> None:
        if wait.word != self._word:
            return
        # Waits at the same time count once.
        more_s = max(0.0, wait.at_s - max(wait.since_s, self._counted_until_s))
        self._waited_s = (self._waited_s or 0.0) + more_s
        self._counted_until_s = max(self._counted_until_s, wait.at_s)
        self._open.pop(wait.thread, None)
        if not wait.is_over and len(self._open) < MAX_WAITERS:
            self._open[wait.thread] = wait


class WaitMeter:
    """Cuts ``DataWaits.waited_s`` into the waits of single steps."""

    def __init__(self, waited_s: Callable[[], float | None] = lambda: None) -> None:
        self._waited_s = waited_s
        self._before_s = waited_s() or 0.0

    def lap_s(self) -> float | None:
        """What was waited since the last call; None while no registered dataset is read."""
        total_s = self._waited_s()
        if total_s is None:
            return None
        lap_s, self._before_s = total_s - self._before_s, total_s
        return lap_s
