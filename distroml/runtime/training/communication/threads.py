"""Makes background threads leave torch's native code before the interpreter shuts down.

During shutdown, Python terminates any thread that tries to acquire the GIL. Inside torch's C++ code that aborts the
process with "terminate called without an active exception". This affects daemon threads, and Gloo's own threads, which
run callbacks and free tensors.

A thread that enters torch also gets the process's GPU as its current device.
"""

from __future__ import annotations

import atexit
import math
import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from weakref import WeakKeyDictionary, WeakMethod

import torch

GRACE_S = 2.0
"""How long a thread may take to leave torch. One that needs longer is blocked, and so does not ask for the GIL."""
POLL_S = 0.001

_stops: WeakKeyDictionary[GroupThreads, WeakMethod[Callable[[], None]]] = WeakKeyDictionary()
_inside: set[object] = set()
_exiting = threading.Event()
_device: list[torch.device] = []
"""The GPU of this process, once it is known."""


class GroupThreads:
    """The daemon threads of one group of ranks."""

    def __init__(self) -> None:
        self._threads: list[threading.Thread] = []
        self._deadline_s = math.inf

    def start(self, work: Callable[[], None], name: str) -> threading.Thread:
        """Run ``work``, which must end with the group, in a new thread."""
        thread = threading.Thread(target=self._run, args=(work,), name=name, daemon=True)
        self._threads.append(thread)
        thread.start()
        return thread

    def stop_at_exit(self, stop: Callable[[], None]) -> None:
        """Have the process call the method ``stop``, if its object still exists, and wait for these threads before it exits."""
        _stops[self] = WeakMethod(stop)

    def begin_grace(self) -> None:
        """Start the grace period for the threads to exit, so that a blocked one does not delay a later process exit."""
        self._deadline_s = min(self._deadline_s, time.monotonic() + GRACE_S)

    def join(self) -> None:
        """Wait until the threads have exited or the grace period is over."""
        _wait_while(lambda: any(thread.is_alive() for thread in self._threads), self._deadline_s)

    def _run(self, work: Callable[[], None]) -> None:
        enter_device()
        work()  # as a method, so that this object stays registered while a thread outlives its group


def use_device(device: torch.device) -> None:
    """Name a device on which this process works. Only the first GPU counts."""
    if not _device and device.type not in ("cpu", "meta"):
        _device.append(device)


def enter_device() -> None:
    """Make the process's GPU, if it has one, the current device of this background thread.

    A new thread's device is 0. Torch returns to that one after it has freed an event, which creates a context of half a
    gigabyte there (https://github.com/pytorch/pytorch/issues/135279). Any thread may free one, in a garbage collection.
    """
    if _device:
        # The work that needs the GPU reports one that is broken, or of another vendor than torch's build.
        with suppress(RuntimeError, ValueError):
            torch.accelerator.set_device_index(_device[0])


@contextmanager
def inside_torch() -> Iterator[None]:
    """Delay process exit while a daemon thread runs the block. If the exit has already started, block forever instead."""
    entry = object()
    _inside.add(entry)  # register before checking, to avoid a race with _stop_all
    if _exiting.is_set():
        _inside.discard(entry)
        threading.Event().wait()
    try:
        enter_device()
        yield
    finally:
        _inside.discard(entry)


def skip_at_exit() -> None:
    """Disable stopping threads at exit, for a process that runs its exit handlers itself and calls ``os._exit``."""
    atexit.unregister(_AfterExitHandlers.arm)


def _wait_while(condition: Callable[[], bool], deadline_s: float) -> None:
    while condition() and time.monotonic() < deadline_s:
        time.sleep(POLL_S)


def _stop_all() -> None:
    _exiting.set()
    _wait_while(lambda: bool(_inside), time.monotonic() + GRACE_S)  # they may need their groups
    stops = list(_stops.items())
    for threads, _ in stops:
        threads.begin_grace()
    for threads, method in stops:
        if (stop := method()) is not None:
            stop()
        threads.join()


class _AfterExitHandlers:
    """Stops all threads when ``atexit`` drops its handlers' arguments, which it does after the last handler.

    A plain handler would run before those that were registered earlier, and these may still use a group.
    """

    _is_armed = False

    def arm(self) -> None:
        self._is_armed = True

    def __del__(self) -> None:
        if self._is_armed:
            _stop_all()


def _forget_all() -> None:
    """Forget the parent's threads in the child of a fork, which must leave the shared sockets alone."""
    _stops.clear()
    _inside.clear()
    _device.clear()


atexit.register(_AfterExitHandlers.arm, _AfterExitHandlers())
os.register_at_fork(after_in_child=_forget_all)
