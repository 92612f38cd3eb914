"""How long this process waits for chunks, and why. Any thread may ask."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager

Watcher = Callable[[float, str], None]
"""Is told, in the waiting thread, for how long it has waited and what is wrong with the store; 0 when the wait is over.
What it raises ends the wait."""


class Waits:
    """The waits of one reader, or of all."""

    def __init__(self) -> None:
        self.waited_s = 0.0
        """The sum of those that are over."""
        self._began_s: dict[object, float] = {}

    def waiting_s(self) -> float:
        """For how long the oldest wait in progress has lasted; 0: there is none."""
        began_s = min(list(self._began_s.values()), default=None)
        return 0.0 if began_s is None else time.monotonic() - began_s

    @contextmanager
    def one(self) -> Iterator[None]:
        wait = object()
        self._began_s[wait] = time.monotonic()
        try:
            yield
        finally:
            self.waited_s += time.monotonic() - self._began_s.pop(wait)


_process = Waits()
_watchers: list[Watcher] = []


def waiting_s() -> float:
    return _process.waiting_s()


def waited_s() -> float:
    return _process.waited_s


def watch(watcher: Watcher) -> Callable[[], None]:
    """Tell ``watcher`` of all waits that last a while, several times a second. Returns what ends that."""
    _watchers.append(watcher)
    return lambda: _watchers.remove(watcher)


@contextmanager
def waiting(own: Waits) -> Iterator[Watcher]:
    """Count a wait as a reader's ``own`` and as the process's. Yields what passes word of it on to the watchers."""
    told: list[Watcher] = []

    def tell(seconds: float, problem: str) -> None:
        told[:] = _watchers
        for watcher in told:
            watcher(seconds, problem)

    try:
        with own.one(), _process.one():
            yield tell
    finally:
        for watcher in told:
            watcher(0.0, "")


def _begin_anew() -> None:
    """The child of a fork has none of the threads that waited."""
    global _process
    _process = Waits()


os.register_at_fork(after_in_child=_begin_anew)
