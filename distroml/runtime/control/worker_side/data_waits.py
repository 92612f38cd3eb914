"""Measures how long a worker and its child processes wait for registered datasets.

The waiter may be the worker, its script, or a ``DataLoader`` process. Each finds the worker's socket in the
environment, and sends it datagrams during a wait and at its end. Lost datagrams and dead senders are harmless, because
a wait expires unless it is renewed.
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

from distroml.common.decoders import decode_msgpack
from distroml.errors import UNDECODABLE

DATA_WAIT = "data_wait"
"""The name of the per-step metric for the seconds that the slowest rank waited for data."""
VARIABLE = "DISTROML_DATA_WAITS"
"""The environment variable with the socket's name and an authentication token.

Any local user can find the name, but only the worker's own processes know the token.
"""
RENEWAL_S = 3.0
"""The time after which a wait expires unless it is renewed."""
MAX_PROBLEM_CHARS = 400
MAX_DATAGRAM_BYTES = 4096
MAX_WAITERS = 256


class _Wait(Struct, frozen=True, array_like=True):
    """A datagram that reports one thread's wait. Its times are from the host's monotonic clock."""

    word: str
    thread: int
    since_s: float
    at_s: float
    is_over: bool
    problem: str


_thread = threading.local()


def waited_here_s() -> float:
    """Return the total seconds of this thread's completed dataset waits."""
    return float(getattr(_thread, "waited_s", 0.0))


def tell_worker(since_s: float, problem: str = "", *, is_over: bool) -> None:
    """Report to the worker that this thread has waited for data since monotonic time ``since_s``.

    This never blocks, and sends nothing outside of a job.
    """
    if is_over:
        _thread.waited_s = waited_here_s() + time.monotonic() - since_s
    name, _, token = os.environ.get(VARIABLE, "").partition(":")
    if not name:
        return
    problem = problem[:MAX_PROBLEM_CHARS].encode(errors="replace").decode()
    wait = _Wait(token, threading.get_native_id(), since_s, time.monotonic(), is_over, problem)
    with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(msgspec.msgpack.encode(wait), socket.MSG_DONTWAIT, f"\0{name}")


class DataWaits:
    """A thread-safe collector of the dataset waits of this process and its future child processes."""

    def __init__(self) -> None:
        name, self._token = f"distroml-waits-{secrets.token_hex(8)}", secrets.token_hex(16)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(f"\0{name}")
        self._socket.setblocking(False)
        self._readable = select.poll()
        self._readable.register(self._socket, select.POLLIN)
        self._lock = threading.Lock()
        self._open: dict[int, _Wait] = {}
        self._waited_s: float | None = None
        self._counted_until_s = 0.0
        os.environ[VARIABLE] = f"{name}:{self._token}"

    def listen(self) -> None:
        """Receive wait reports forever. Run this in a thread, since the socket buffers only a few."""
        while True:
            self._readable.poll()
            with self._lock:
                self._drain_socket()

    def waited_s(self) -> float | None:
        """Return the total time in which any process has waited, or None if none has read a dataset."""
        with self._lock:
            self._drain_socket()
            return self._waited_s

    def present(self) -> tuple[float, str]:
        """Return the duration of the oldest ongoing wait and any store error, or ``(0, "")`` if idle."""
        with self._lock:
            now_s = time.monotonic()
            self._open = {
                n: wait for n, wait in self._open.items() if now_s - wait.at_s < RENEWAL_S
            }
            waits = sorted(self._open.values(), key=lambda wait: wait.since_s)
        if not waits:
            return 0.0, ""
        return now_s - waits[0].since_s, next((wait.problem for wait in waits if wait.problem), "")

    def _drain_socket(self) -> None:
        for _ in range(MAX_WAITERS):
            try:
                data = self._socket.recv(MAX_DATAGRAM_BYTES)
            except BlockingIOError:
                return
            with contextlib.suppress(*UNDECODABLE):
                self._take(decode_msgpack(data, type=_Wait))

    def _take(self, wait: _Wait) -> None:
        if wait.word != self._token:
            return
        # Waits at the same time count once.
        more_s = max(0.0, wait.at_s - max(wait.since_s, self._counted_until_s))
        self._waited_s = (self._waited_s or 0.0) + more_s
        self._counted_until_s = max(self._counted_until_s, wait.at_s)
        self._open.pop(wait.thread, None)
        if not wait.is_over and len(self._open) < MAX_WAITERS:
            self._open[wait.thread] = wait


class WaitMeter:
    """A meter that splits the running total of ``DataWaits.waited_s`` into per-step wait times."""

    def __init__(self, waited_s: Callable[[], float | None] = lambda: None) -> None:
        self._waited_s = waited_s
        self._before_s = waited_s() or 0.0

    def lap_s(self) -> float | None:
        """Return the seconds waited since the last call, or None if no registered dataset was read."""
        total_s = self._waited_s()
        if total_s is None:
            return None
        lap_s, self._before_s = total_s - self._before_s, total_s
        return lap_s
