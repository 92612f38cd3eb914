"""Measures how long a rank computes, excluding its waits for other ranks.

On a GPU it reads events on the computing stream, since the host only launches work there. Whatever makes that stream or the
training thread wait for another rank does so within ``paused``, which costs nothing while no stopwatch runs.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import torch

Clock = Callable[[], float]
"""A clock in seconds, used for work on the CPU."""
Mark = int
"""The index of a point in time that a stopwatch has recorded."""

_running: list[Stopwatch] = []
_NOTHING = nullcontext()


class Stopwatch:
    """A timer for the compute time of the thread that created it. It runs until ``close``."""

    def __init__(self, device: torch.device, clock: Clock = time.perf_counter) -> None:
        self._clock = clock
        self._stream = None if device.type == "cpu" else torch.accelerator.current_stream()
        self._thread = threading.current_thread()
        self._moments: list[float | torch.Event] = []
        self._runs_after: list[bool] = []
        self._pauses = 0
        _running.append(self)

    def mark(self) -> Mark:
        """Record the current time or, on a GPU, when the work queued so far finishes. This does not block."""
        if self._stream is None:
            self._moments.append(self._clock())
        else:
            event = torch.Event(self._stream.device, enable_timing=True)
            event.record(self._stream)
            self._moments.append(event)
        self._runs_after.append(not self._pauses)
        return len(self._moments) - 1

    def wait(self, wait_for: Callable[[torch.Event], None]) -> None:
        """Block until the GPU has reached the last event that ``mark`` recorded."""
        if self._moments and isinstance(last := self._moments[-1], torch.Event):
            wait_for(last)

    def seconds(self, begin: Mark, end: Mark) -> float:
        """Return the seconds between two points recorded by ``mark``, excluding pauses. Call ``wait`` first."""
        moments = self._moments
        running = (at for at in range(begin, end) if self._runs_after[at])
        return sum((_between(moments[at], moments[at + 1]) for at in running), 0.0)

    def close(self) -> None:
        if self in _running:
            _running.remove(self)

    @property
    def times_this_thread(self) -> bool:
        """Whether the calling thread is the one being timed, or an autograd thread that works for it.

        On a GPU, backward passes run in threads that Python did not start, unlike other background work.
        """
        thread = threading.current_thread()
        is_autograds = self._stream is not None and type(thread) is not threading.Thread
        return thread is self._thread or is_autograds

    @contextmanager
    def pause(self) -> Iterator[None]:
        self._pauses += 1
        self.mark()
        try:
            yield
        finally:
            self._pauses -= 1
        self.mark()


def paused() -> AbstractContextManager[object]:
    """Return a context that pauses the calling thread's stopwatches while it, or its stream, waits for other ranks."""
    if not _running:
        return _NOTHING
    pauses = ExitStack()
    for stopwatch in tuple(_running):
        if stopwatch.times_this_thread:
            pauses.enter_context(stopwatch.pause())
    return pauses


def _between(earlier: Any, later: Any) -> float:
    """Return the seconds between two host times or two GPU events."""
    return later - earlier if isinstance(earlier, float) else earlier.elapsed_time(later) / 1000
