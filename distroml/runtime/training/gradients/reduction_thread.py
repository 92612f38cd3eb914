"""A background thread that exchanges gradients during the backward pass."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable

import torch


class ReductionThread:
    """A background thread that reduces buckets in submission order.

    Args:
        enter: a callback that the thread runs before its first reduction.
    """

    def __init__(self, enter: Callable[[], None]) -> None:
        self._enter = enter
        self._jobs: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()
        self._open = 0
        self._done = threading.Condition()
        self.failure: BaseException | None = None
        """The first exception that the thread raised. Later reductions are skipped, since the generation is over."""
        threading.Thread(target=self._run, name="gradient-sync", daemon=True).start()

    def submit(self, reduce: Callable[[], None]) -> None:
        with self._done:
            self._open += 1
        self._jobs.put(reduce)

    def drain(self) -> None:
        """Wait until no reduction is pending; an aborted group lets everything fail at once."""
        with self._done:
            self._done.wait_for(lambda: self._open == 0)

    def end(self) -> None:
        self._jobs.put(None)

    def _run(self) -> None:
        try:
            self._enter()
        except BaseException as error:
            self.failure = error
        while (reduce := self._jobs.get()) is not None:
            try:
                if self.failure is None:
                    with torch.no_grad():
                        reduce()
            except BaseException as error:
                self.failure = error
            with self._done:
                self._open -= 1
                self._done.notify_all()
        self.failure = None  # break the cycle through the traceback, which holds all buckets
