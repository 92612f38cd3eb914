"""Receives the messages of a neighboring pipeline stage in the background.

Gloo sends nothing until the receiver has posted a receive. Without this thread, activations would be transferred only
while their stage waits for them.
"""

from __future__ import annotations

import queue
from collections.abc import Callable
from itertools import chain, repeat
from typing import Generic, TypeVar

from distroml.runtime.training.communication.backends.gloo import SLOWEST_TIMEOUT_S, RankGroup
from distroml.runtime.training.communication.backends.pending import PendingMessages
from distroml.runtime.training.communication.collectives import Request
from distroml.runtime.training.communication.rendezvous import CollectiveBroken

Message = TypeVar("Message")
Wait = Callable[[Request], None]


class Receiver(Generic[Message]):
    """A thread that receives one neighboring stage's messages ahead of their use, for the life of its group.

    The schedule limits how many messages a neighbor can be ahead.

    Args:
        receive: a function that takes a wait callback and returns the next message, or None at the end of a step's
            series of messages.
    """

    def __init__(self, group: RankGroup, receive: Callable[[Wait], Message | None]) -> None:
        self._group, self._receive = group, receive
        self._series: queue.SimpleQueue[bool] = queue.SimpleQueue()
        self._received: queue.SimpleQueue[Message | Exception | None] = queue.SimpleQueue()
        self.is_open = False
        """Whether ``next`` has yet to return the end of a series."""
        group.accompany(self._end)
        group.threads.start(self._run, "stage-receiver")

    def open(self) -> None:
        """Begin to receive a series of messages."""
        self.is_open = True
        self._series.put(True)

    def next(self) -> Message | None:
        """Wait for the next message of the series, or its end.

        Raises:
            CollectiveBroken: a rank is gone.
        """
        self._group.check()
        timeout_s = self._group.timeout_s
        try:
            with self._group.waiting():
                message = self._received.get(timeout=timeout_s)
        except queue.Empty:
            raise self._group.break_off("a message", f"none came within {timeout_s:g} s") from None
        self._group.check()
        if isinstance(message, Exception):
            raise message
        self.is_open = message is not None
        return message

    def _end(self) -> None:
        self._series.put(False)
        self._received.put(None)  # the thread may be left within a message that was cut off

    def _run(self) -> None:
        try:
            while self._series.get():
                while self._take_next():
                    pass
        except CollectiveBroken:
            pass  # ``_end`` follows
        except Exception as error:
            self._received.put(error)

    def _take_next(self) -> bool:
        # A message may be due only after many passes. Once it has begun, it has the usual time to arrive.
        timeouts_s = chain([SLOWEST_TIMEOUT_S], repeat(self._group.timeout_s))
        message = self._receive(lambda request: self._wait(request, next(timeouts_s)))
        self._received.put(message)
        return message is not None

    def _wait(self, request: Request, timeout_s: float) -> None:
        """Wait for ``request`` without marking the rank as waiting for others, which would excuse a hanging stage."""
        assert isinstance(request, PendingMessages)
        request.end(error := request.block(timeout_s))
        if error is not None:
            raise self._group.break_off("a message", error)
        self._group.check()
