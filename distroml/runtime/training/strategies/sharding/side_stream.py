"""Runs exchanges on a separate GPU stream, overlapping the computation.

Torch reuses freed memory for the next tensor of the allocating stream, even if another stream still uses it. So each
piece of work, with the tensors that it references, is kept alive until the compute stream has been made to wait for it.
``record_stream`` would free them at a time that depends on how far the host is ahead, and so would not bound memory.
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
        """Queue ``work`` after everything on the current stream, and return a ticket for ``join``.

        Its tensors must not be touched until then.
        """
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
        """Make the current stream, not the host, wait for all work up to ``ticket``, or for all work by default."""
        while self._started and (ticket is None or self._started[0].ticket <= ticket):
            with paused():
                torch.accelerator.current_stream().wait_event(self._started[0].end)
            self._started.popleft()


@cache
def stream_for(purpose: str, device: torch.device) -> torch.Stream:
    """Return the process-wide stream for ``purpose``. It is reused because torch caches freed memory per stream."""
    return torch.Stream(device)
