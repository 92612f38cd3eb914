"""Handles for pending Gloo operations, whose waits an abort can interrupt."""

from __future__ import annotations

import queue
import threading
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Protocol

import torch.distributed as c10d
from torch import Tensor
from torch.futures import Future

from distroml.runtime.training.communication.threads import GroupThreads


class AbortableGroup(Protocol):
    """The members of a ``RankGroup`` that its pending operations use."""

    def enter(self, pending: Operation) -> None: ...

    def leave(self, pending: Operation, error: str | None) -> None: ...

    def waiting(self) -> AbstractContextManager[None]: ...

    def check(self) -> None: ...

    def break_off(self, operation: str, error: str) -> Exception: ...


class Operation:
    """A pending operation, whose waiters wake up when it finishes or its group is aborted."""

    def __init__(self, group: AbortableGroup, name: str) -> None:
        self._group, self._name = group, name
        self._done: Future[None] | None = None
        self.error: str | None = None

    def release(self, error: str | None) -> None:
        """Wake up the waiters. Only the group calls this, and it does so once."""
        self.error = error
        assert self._done is not None
        self._done.set_result(None)

    def _enter(self) -> None:
        self._done = Future()
        self._group.enter(self)

    def _wait(self) -> None:
        if self._done is not None:
            with self._group.waiting():
                self._done.wait()
            if self.error is not None:
                raise self._group.break_off(self._name, self.error)
            self._group.check()


class Pending(Operation):
    """A collective in progress, whose ``wait`` returns the output."""

    def __init__(self, group: AbortableGroup, name: str, output: Tensor) -> None:
        super().__init__(group, name)
        self._output = output

    def begin(self, work: c10d.Work) -> Pending:
        self._enter()
        work.get_future().add_done_callback(self._on_end)
        return self

    def wait(self) -> Tensor:
        """Wait for the collective and return its output; raise ``CollectiveBroken`` on a failure or an abort."""
        self._wait()
        return self._output

    def _on_end(self, ended: Future[object]) -> None:
        try:
            ended.value()
        except Exception as error:
            self._group.leave(self, str(error))
        else:
            self._group.leave(self, None)


class PendingMessages(Operation):
    """Point-to-point messages in progress.

    Gloo has no future for them, and does not wake a thread that waits for an interrupted message. So a background
    thread waits for Gloo, and is abandoned until its timeout if necessary.
    """

    def __init__(self, group: AbortableGroup, works: list[c10d.Work], waiters: Waiters) -> None:
        super().__init__(group, "a message")
        self._works, self._waiters = works, waiters
        self._is_watched = not works
        if works:
            self._enter()

    def wait(self) -> None:
        """Wait for all messages; raise ``CollectiveBroken`` on a failure or an abort."""
        if not self._is_watched:
            self._is_watched = True
            self._waiters.watch(self)
        self._wait()

    def release(self, error: str | None) -> None:
        self._works.clear()  # an abandoned thread must not keep all their tensors
        super().release(error)

    def block(self, timeout_s: float = 0.0) -> str | None:
        """Block in Gloo itself, and return the error message, if any. A timeout of 0 means the group's timeout."""
        try:
            for work in self._works:
                work.wait(timedelta(seconds=timeout_s))
        except RuntimeError as error:
            return str(error)
        return None

    def end(self, error: str | None) -> None:
        self._group.leave(self, error)


class Waiters:
    """A pool of threads that wait for one group's messages. It grows whenever no thread is idle."""

    def __init__(self, threads: GroupThreads) -> None:
        self._threads = threads
        self._jobs: queue.SimpleQueue[PendingMessages | None] = queue.SimpleQueue()
        self._idle = threading.Semaphore(0)

    def watch(self, messages: PendingMessages) -> None:
        if not self._idle.acquire(blocking=False):
            self._threads.start(self._serve, "group-waiter")
        self._jobs.put(messages)

    def close(self) -> None:
        self._jobs.put(None)

    def _serve(self) -> None:
        while (messages := self._jobs.get()) is not None:
            error = messages.block()
            self._idle.release()
            messages.end(error)
            del messages
        self._jobs.put(None)  # for the next thread
