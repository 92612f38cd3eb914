"""``Stopwatch``: for how long a rank computes, apart from its waits for other ranks.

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
"""Seconds, for work on the CPU."""
Mark = int
"""A moment, by its number among those of one stopwatch."""

_running: list[Stopwatch] = []
_NOTHING = nullcontext()


class Stopwatch:
    """Runs for the thread that made it, until ``close``."""

    def __init__(self, device: torch.device, clock: Clock = time.perf_counter) -> None:
        self._clock = clock
        self._stream = None if device.type == "cpu" else torch.accelerator.current_stream()
        self._thread = threading.current_thread()
        self._moments: list[float | torch.Event] = []
        self._runs_after: list[bool] = []
        self._pauses = 0
        _running.append(self)

    def mark(self) -> Mark:
        """Now; on a GPU, when it has done all that was launched so far. The host does not wait."""
        if self._stream is None:
            self._moments.append(self._clock())
        else:
            event = torch.Event(self._stream.device, enable_timing=True)
            event.record(self._stream)
            self._moments.append(event)
        self._runs_after.append(not self._pauses)
        return len(self._moments) - 1

    def wait(self, wait_for: Callable[[torch.Event], None]) -> None:
        """Until a GPU has got to the last mark."""
        if self._moments and isinstance(last := self._moments[-1], torch.Event):
            wait_for(last)

    def seconds(self, begin: Mark, end: Mark) -> float:
        """Without the pauses. After ``wait``."""
        moments = self._moments
        running = (at for at in range(begin, end) if self._runs_after[at])
        return sum((_between(moments[at], moments[at + 1]) for at in running), 0.0)

    def close(self) -> None:
        if self in _running:
            _running.remove(self)

    @property
    def times_this_thread(self) -> bool:
        """On a GPU backward passes run in threads of autograd, which Python has not started; helpers are plain threads."""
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
    """Meanwhile this thread, or its stream, waits for other ranks."""
    if not _running:
        return _NOTHING
    pauses = ExitStack()
    for one in tuple(_running):
        if one.times_this_thread:
            pauses.enter_context(one.pause())
    return pauses


def _between(earlier: Any, later: Any) -> float:
    """Two times of the host, or two events."""
    return later - earlier if isinstance(earlier, float) else earlier.elapsed_time(later) / 1000
