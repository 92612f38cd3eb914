"""Reads scalar tensors in order, and never waits for a GPU to do so."""

from __future__ import annotations

import contextlib
import time
from collections import deque

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

SEND_S, MAX_UNSENT = 1.0, 256
"""The age and the number at which values on a GPU are copied to the host, all in one piece."""
LAST_WAIT_S = 2.0
"""How long an exiting script waits for them. Its GPU may be stuck in a collective."""


class Reader:
    """A queue of callbacks, each of which is called once the values that it and all earlier ones need are on the host."""

    def __init__(self, torch: Any) -> None:
        self._torch = torch
        self.queue: deque[tuple[list[Any], Callable[[list[float]], None]]] = deque()
        self._unsent: dict[Any, list[tuple[list[Any], int, Any]]] = {}
        """By the stream that computes them, the tensors and the places that await their values."""
        self._copies: deque[tuple[Any, Any, list[tuple[list[Any], int]]]] = deque()
        self._sent_s = 0.0

    def read(self, scalars: list[Any], then: Callable[[list[float]], None]) -> None:
        """Call ``then`` with the values of ``scalars``, now or later. Those on a GPU must not change meanwhile."""
        values: list[Any] = [scalar.item() if scalar.is_cpu else None for scalar in scalars]
        if not self.queue and None not in values:
            then(values)
            return
        for place, scalar in enumerate(scalars):
            if values[place] is None:
                stream = self._torch.accelerator.current_stream(scalar.device)
                self._unsent.setdefault(stream, []).append((values, place, scalar))
        self.queue.append((values, then))

    def poll(self) -> None:
        """Call the callbacks whose values have arrived, and begin the next copies if they are due."""
        while self._copies and self._copies[0][0].query():
            _, copy, places = self._copies.popleft()
            for (values, place), value in zip(places, copy.tolist()):
                values[place] = value
        while self.queue and None not in self.queue[0][0]:
            values, then = self.queue.popleft()
            then(values)
        if self._unsent:
            is_full = sum(map(len, self._unsent.values())) >= MAX_UNSENT
            if is_full or time.monotonic() >= self._sent_s + SEND_S:
                self._send()

    def finish(self) -> None:
        """Wait a short while for all values."""
        self._send()
        deadline_s = time.monotonic() + LAST_WAIT_S
        self.poll()
        while self.queue and time.monotonic() < deadline_s:
            time.sleep(0.005)
            self.poll()

    def _send(self) -> None:
        unsent, self._unsent, self._sent_s = self._unsent, {}, time.monotonic()
        for stream, entries in unsent.items():
            # Entering a stream touches the current device, on which the script may have no context.
            is_current = stream == self._torch.accelerator.current_stream(stream.device)
            with contextlib.nullcontext() if is_current else stream:
                copy = self._torch.stack([entry[2] for entry in entries]).to(
                    "cpu", non_blocking=True
                )
                self._copies.append((stream.record_event(), copy, [entry[:2] for entry in entries]))
