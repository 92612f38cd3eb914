"""Keeps a rank's FSDP gathers and sums in a single order, and can overlap them with computation on a CPU."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial

from distroml.runtime.training.communication.stopwatch import paused
from distroml.runtime.training.gradients.reduction_thread import ReductionThread

Join = Callable[[], None]
"""A function that waits for an exchange. It must be called before the exchange's tensors are used or freed."""


class ExchangeQueue:
    """Starts the exchanges of one generation: in the caller's thread, or within ``in_background`` in a thread of its own.

    Its callers bound its length: they prefetch one unit, and limit the bytes of gradients in flight.
    """

    def __init__(self) -> None:
        self.is_in_background = False
        self._thread: ReductionThread | None = None
        self._failure: BaseException | None = None
        self._waited_s = 0.0

    @contextmanager
    def in_background(self) -> Iterator[None]:
        """Run the exchanges that the block starts in the background thread, and wait for all of them on exit."""
        thread = self._thread = self._thread or ReductionThread(lambda: None)
        self.is_in_background = True
        try:
            yield
        finally:
            with self._waiting():
                thread.drain()
            self.is_in_background = False
        self._check()

    def start(self, exchange: Callable[[], Join]) -> Join:
        """Start ``exchange`` after all earlier ones."""
        if self._thread is None or not self.is_in_background:
            with self._waiting():
                return exchange()
        ended = threading.Event()
        self._thread.submit(partial(self._run, exchange, ended))
        return partial(self._join, ended)

    def drain(self) -> None:
        """Wait until the thread is idle, so that the caller may use the group itself."""
        if self._thread is not None:
            with self._waiting():
                self._thread.drain()
            self._check()

    def take_waited_s(self) -> float:
        """Return for how long exchanges have held up the computation since the last call."""
        waited_s, self._waited_s = self._waited_s, 0.0
        return waited_s

    def close(self) -> None:
        if self._thread is not None:
            self._thread.end()
        self._thread = self._failure = None  # a traceback would keep the generation's tensors

    def _run(self, exchange: Callable[[], Join], ended: threading.Event) -> None:
        try:
            if self._failure is None:
                join = exchange()
                join()
        except BaseException as error:
            self._failure = error
        finally:
            ended.set()

    def _join(self, ended: threading.Event) -> None:
        # Later joins only precede the freeing of memory, which a failure must not interrupt.
        if self.is_in_background:
            with self._waiting():
                ended.wait()
            self._check()

    def _check(self) -> None:
        if self._failure is not None:
            raise self._failure

    @contextmanager
    def _waiting(self) -> Iterator[None]:
        began_s = time.monotonic()
        with paused():
            yield
        self._waited_s += time.monotonic() - began_s
