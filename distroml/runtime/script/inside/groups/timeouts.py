"""Applies a script's own collective timeouts to the waits that DistroML performs for it.

This holds under ``distroml-run``, which has no hang limit by default. A submitted job always has one, which replaces them.
"""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from distroml.runtime.script.inside.injected.line import LAUNCHER, SILENCE
from distroml.runtime.training.communication.threads import enter_device

POLL_S: Final = 0.2


class Watchdog:
    """A thread that interrupts waits that have lasted too long. It starts with the first wait."""

    def __init__(self) -> None:
        self._waits: dict[object, tuple[float, Callable[[], object]]] = {}
        self._unstarted = threading.Lock()

    @contextmanager
    def limit(self, timeout_s: float | None, expire: Callable[[], object]) -> Iterator[None]:
        """Call ``expire`` in another thread if the block still runs after ``timeout_s``. None means no limit."""
        if timeout_s is None or not are_applied():
            yield
            return
        if self._unstarted.acquire(blocking=False):
            threading.Thread(target=self._watch, name="distroml-watchdog", daemon=True).start()
        self._waits[key := object()] = time.monotonic() + timeout_s, expire
        try:
            yield
        finally:
            self._waits.pop(key, None)

    def _watch(self) -> None:
        while True:
            time.sleep(POLL_S)
            enter_device()
            for key, (ends_s, expire) in self._waits.copy().items():
                if time.monotonic() >= ends_s and self._waits.pop(key, None) is not None:
                    expire()


def are_applied() -> bool:
    return LAUNCHER in os.environ


def was_host_silent(since_s: float) -> bool:
    """Return whether the launcher has missed another host since the Unix time ``since_s``."""
    try:
        return os.stat(os.path.join(os.environ[LAUNCHER], SILENCE)).st_mtime >= since_s
    except OSError:
        return False


def timed_out(timeout_s: float, awaited: str) -> str:
    """Describe a wait that has expired. It begins as Gloo's message does, so that the failure is judged the same."""
    return f"Timed out waiting {1000 * timeout_s:.0f}ms for recv operation: not all ranks have come to {awaited}"
