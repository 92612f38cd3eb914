"""The threads with which TensorBoard and ``logging`` write a script's logs."""

from __future__ import annotations

import os
import queue
import sys
import threading
import time
from contextlib import suppress

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Iterator
    from typing import Any

MAX_QUEUE_WAIT_S, QUEUE_WAIT_SHARE = 1.0, 0.02
"""The limits on waiting for log writer threads: in seconds per step, and as a fraction of the training time."""
_TENSORBOARD = "tensorboard.summary.writer.event_file_writer"


class Queues:
    """A time-budgeted wait for TensorBoard's and ``logging``'s writer threads. Slow ones may fall behind."""

    def __init__(self) -> None:
        self._allowed_s, self._since_s = MAX_QUEUE_WAIT_S, time.monotonic()

    def drain(self) -> bool:
        """Wait for the writer threads within the time budget, and return whether all their queues are empty."""
        now_s = time.monotonic()
        earned_s = QUEUE_WAIT_SHARE * (now_s - self._since_s)
        deadline_s = now_s + min(MAX_QUEUE_WAIT_S, self._allowed_s + earned_s)
        are_empty = all(_await_empty(tasks, deadline_s) for tasks in _queues())
        self._since_s = time.monotonic()
        self._allowed_s = deadline_s - self._since_s
        return are_empty


def event_files() -> Iterator[str]:
    """Yield the real paths of TensorBoard's files, which its threads open anew for each event."""
    for thread in threading.enumerate():
        if type(thread).__module__ == _TENSORBOARD:
            with suppress(AttributeError, OSError, TypeError):
                writer: Any = vars(thread).get("_record_writer")
                yield os.path.realpath(os.fsdecode(writer._writer.filename))


def _queues() -> Iterator[object]:
    listener = getattr(sys.modules.get("logging.handlers"), "QueueListener", ())
    for thread in threading.enumerate():
        owner: Any = getattr(vars(thread).get("_target"), "__self__", None)
        if isinstance(owner, listener):
            yield owner.queue
        elif type(thread).__module__ == _TENSORBOARD:
            yield vars(thread).get("_queue")


def _await_empty(tasks: object, deadline_s: float) -> bool:
    if not isinstance(tasks, queue.Queue):  # other kinds do not say when an item is done
        return False
    with tasks.all_tasks_done:
        timeout_s = deadline_s - time.monotonic()
        return tasks.all_tasks_done.wait_for(lambda: not tasks.unfinished_tasks, timeout_s)
