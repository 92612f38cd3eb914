"""Virtual time for code with threads. One thread runs at a time, and hands over only when it waits."""

from __future__ import annotations

import heapq
import itertools
import math
import queue
import threading
from types import SimpleNamespace

MAX_S = 3600.0


class Halted(BaseException):
    """Ends the threads that are left when a simulation is over."""


class Task:
    """A thread of a host, or that of the test."""

    def __init__(self, host):
        self.host, self.ticket, self.baton = host, None, threading.Lock()
        self.baton.acquire()


class Clock:
    """The scheduler. No thread of a host runs before that host's ``frozen_until_s``."""

    def __init__(self):
        self.now_s, self.errors = 0.0, []
        self.task = self._main = Task(None)
        self._due, self._tickets, self._threads, self._is_over = [], itertools.count(), [], False

    def sleep(self, duration_s):
        self.block(duration_s)

    def block(self, timeout_s):
        """Let other threads run until ``wake`` or the timeout."""
        task = self.task
        if self._is_over:
            raise Halted
        self.wake(task, math.inf if timeout_s is None else max(timeout_s, 1e-6))
        self._hand_over()
        task.baton.acquire()
        if self._is_over:
            raise Halted

    def wake(self, task, after_s=0.0):
        task.ticket = next(self._tickets)
        if after_s < math.inf:
            heapq.heappush(self._due, (self.now_s + after_s, task.ticket, task))

    def until(self, condition, what):
        ends_s = self.now_s + MAX_S
        while not condition():
            assert not self.errors, self.errors
            assert self.now_s < ends_s, f"waited in vain until {what}"
            self.sleep(0.25)

    def spawn(self, host, work):
        task = Task(host)

        def run():
            task.baton.acquire()
            try:
                if not self._is_over:
                    work()
            except Halted:
                pass
            except BaseException as error:
                self.errors.append(error)
            if not self._is_over:
                self._hand_over()

        self._threads.append((thread := threading.Thread(target=run, daemon=True), task))
        thread.start()
        self.wake(task)

    def close(self):
        self._is_over = True
        for thread, task in self._threads:
            if task.baton.locked():
                task.baton.release()
            thread.join()

    def _hand_over(self):
        while True:
            due_s, ticket, task = heapq.heappop(self._due)
            if ticket != task.ticket:
                continue
            self.now_s = due_s
            if task.host is None or task.host.frozen_until_s <= due_s + 1e-9:
                break
            self.wake(task, task.host.frozen_until_s - due_s)
        self.task = task
        task.baton.release()


def modules_of(clock):
    """Return what stands in for ``time``, ``threading`` and ``queue``."""

    class Condition:
        def __init__(self):
            self._waiting = []

        def __enter__(self):
            return self

        def __exit__(self, *error):
            pass

        def wait(self, timeout_s=None):
            self._waiting.append(task := clock.task)
            clock.block(timeout_s)
            if task in self._waiting:
                self._waiting.remove(task)

        def notify_all(self):
            while self._waiting:
                clock.wake(self._waiting.pop(0))

        notify = notify_all

    class Event(Condition):
        _is_set = False

        def is_set(self):
            return self._is_set

        def set(self):
            self._is_set = True
            self.notify_all()

        def wait(self, timeout_s=None):
            if not self._is_set:
                super().wait(timeout_s)
            return self._is_set

    class Lock(Condition):
        _is_held = False

        def __enter__(self):
            while self._is_held:
                self.wait()
            self._is_held = True

        def __exit__(self, *error):
            self._is_held = False
            self.notify_all()

    class Thread:
        def __init__(self, target, args=(), **options):
            self._work, self._ended = lambda: target(*args), Event()

        def start(self):
            clock.spawn(clock.task.host, lambda: (self._work(), self._ended.set()))

        def join(self, timeout_s=None):
            self._ended.wait(timeout_s)

        def is_alive(self):
            return not self._ended.is_set()

    class Queue(queue.Queue):
        def __init__(self):
            super().__init__()
            self.mutex, self.not_empty, self.not_full, self.all_tasks_done = (Condition() for _ in range(4))  # fmt: skip

        def get(self, timeout=None):
            if not self.qsize():
                self.not_empty.wait(timeout)
            return super().get(block=False)

    def now_s():
        return clock.now_s

    return {
        "time": SimpleNamespace(sleep=clock.sleep, monotonic=now_s, time=now_s),
        "threading": SimpleNamespace(Thread=Thread, Event=Event, Lock=Lock),
        "queue": SimpleNamespace(Queue=Queue, Empty=queue.Empty),
    }
