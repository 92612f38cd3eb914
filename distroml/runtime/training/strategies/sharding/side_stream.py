"""``SideStream``: exchanges that run on a GPU while it computes something else.

Torch hands freed memory to the next tensor of the stream that allocated it, whatever other streams still do with it. So work is
kept, with the tensors that it refers to, until the computing stream has been told to wait for it. ``record_stream`` would free
them at a time that depends on how far the host is ahead, and so put no bound on memory.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import cache
from typing import NamedTuple

import torch

from distroml.runtime.training.communication.stopwatch import paused

Ticket = int
"""An identifier of work started on a ``SideStream``. Later work has a higher ticket."""
NO_WORK: Ticket = 0


class _Started(NamedTuple):
    ticket: Ticket
    end: torch.Event
    work: Callable[[], None]


class SideStream:
    """Runs work in order on a separate GPU stream, or immediately on the CPU. It is not thread-safe."""

    def __init__(self, device: torch.device) -> None:
        self._stream = None if device.type == "cpu" else stream_for("exchanges", device)
        self._started: deque[_Started] = deque()
        self._newest = NO_WORK

    def start(self, work: Callable[[], None]) -> Ticket:
        """Launch ``work`` behind all that is on the current stream. Its tensors must be left alone until ``join``."""
        if self._stream is None:
            work()
            return NO_WORK
        # Not ``with stream``, which keeps the previous stream in an object that threads share.
        current = torch.accelerator.current_stream()
        self._stream.wait_stream(current)
        torch.accelerator.set_stream(self._stream)
        try:
            work()
        except BaseException:
            current.wait_stream(self._stream)  # the caller is about to free what it has used
            raise
        finally:
            torch.accelerator.set_stream(current)
        self._newest += 1
        self._started.append(_Started(self._newest, self._stream.record_event(), work))
        return self._newest

    def join(self, ticket: Ticket | None = None) -> None:
        """Have the current stream, not the host, wait for this work and all before it; by default for all."""
        while self._started and (ticket is None or self._started[0].ticket <= ticket):
            with paused():
                torch.accelerator.current_stream().wait_event(self._started[0].end)
            self._started.popleft()


@cache
def stream_for(purpose: str, device: torch.device) -> torch.Stream:
    """Return the process-wide stream for ``purpose``. It is reused because torch caches freed memory per stream."""
    return torch.Stream(device)
