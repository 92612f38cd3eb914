"""A status file that lists the distributed checkpoints being saved, read by ``detection.boundaries``."""

from __future__ import annotations

import contextlib
import json
import os
import threading

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from typing import Any

STEPS_AFTER_FAILURE = 2
"""The number of steps for which a failed save still counts as running.

One step is not enough, because it may succeed although a peer is dead.
"""


class _Checkpoint:
    """The saves that were begun in one step, such as of the model and of the optimizer."""

    def __init__(self, step: int) -> None:
        self.step = step
        self.paths: set[str] = set()
        self.running: set[str] = set()
        self.steps_to_wait = 0


class RunningSaves:
    """A thread-safe record of this process's unfinished distributed checkpoints, published to the worker.

    Args:
        own_file: the path of this process's boundary file.
    """

    def __init__(self, own_file: str) -> None:
        self._file = f"{own_file}.saves"
        self._lock = threading.RLock()
        self._unfinished: list[_Checkpoint] = []
        self._newest: _Checkpoint | None = None
        self._finished = 0
        self._futures: dict[Any, Callable[[bool], None]] = {}

    @property
    def paths(self) -> list[str]:
        """The directories of the unfinished saves, relative to the working directory."""
        with self._lock:
            return sorted({path for checkpoint in self._unfinished for path in checkpoint.paths})

    @property
    def is_running(self) -> bool:
        with self._lock:
            return any(checkpoint.running for checkpoint in self._unfinished)

    def is_under_way(self, folder: str) -> bool:
        with self._lock:
            return any(folder in checkpoint.running for checkpoint in self._unfinished)

    def begin(self, folder: str, path: str | None, step: int) -> None:
        """Record the start of a save into ``folder``.

        ``path`` is that folder relative to the working directory, or None if it is outside or the directory is
        external.
        """
        with self._lock:
            checkpoint = self._newest
            if checkpoint is None or checkpoint.step != step or not step:
                checkpoint = self._newest = _Checkpoint(step)
            elif checkpoint not in self._unfinished:
                self._finished -= 1
            if checkpoint not in self._unfinished:
                self._unfinished.append(checkpoint)
            checkpoint.running.add(folder)
            checkpoint.paths.update([path] if path else [])
            self._tell()

    def follow(self, future: Any, end: Callable[[bool], None]) -> None:
        """Call ``end`` once an asynchronous save is over, with whether it has succeeded."""
        self._futures[future] = end
        future.add_done_callback(self._on_done)

    def end(self, folder: str, has_succeeded: bool) -> None:
        with self._lock:
            for checkpoint in self._unfinished:
                if folder in checkpoint.running and not has_succeeded:
                    checkpoint.steps_to_wait = STEPS_AFTER_FAILURE
                checkpoint.running.discard(folder)
            self._drop_finished()

    def catch_up(self) -> None:
        """End the saves whose futures are done, since a future wakes its waiters before it runs callbacks."""
        for future in list(self._futures):
            if future.done():
                self._on_done(future)

    def on_step(self) -> None:
        if self._unfinished:
            with self._lock:
                for checkpoint in self._unfinished:
                    checkpoint.steps_to_wait = max(0, checkpoint.steps_to_wait - 1)
                self._drop_finished()

    def _on_done(self, future: Any) -> None:
        with self._lock:
            if (end := self._futures.pop(future, None)) is not None:
                end(not future.cancelled() and future.exception() is None)

    def _drop_finished(self) -> None:
        remaining = [
            checkpoint
            for checkpoint in self._unfinished
            if checkpoint.running or checkpoint.steps_to_wait
        ]
        if len(remaining) < len(self._unfinished):
            self._finished += len(self._unfinished) - len(remaining)
            self._unfinished = remaining
            self._tell()

    def _tell(self) -> None:
        with contextlib.suppress(OSError):
            with open(f"{self._file}.next", "w") as file:
                json.dump([self.paths, self._finished], file)
            os.replace(f"{self._file}.next", self._file)
