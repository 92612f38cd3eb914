"""Waiting for a store that is slow or unavailable: bounded, logged, and reported to the job's worker.

The worker reports such a wait, so that it is shown and not taken for a hang.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

from distroml.errors import DataAway
from distroml.runtime.control.worker_side.data_waits import tell_worker
from distroml.runtime.datasets.reading import threads
from distroml.runtime.datasets.stores.retrying import AWAY_LIMIT_S, retried

POLL_S = 0.1
"""How often a waiting reader checks whether it should keep waiting."""
LOG_AFTER_S, LOG_EVERY_S = 5.0, 60.0

Check = Callable[[], None]
"""A callback that is invoked periodically during a wait, and can abort it by raising."""

_T = TypeVar("_T")
_log = logging.getLogger("distroml.dataset")
_check: ContextVar[Check | None] = ContextVar("check", default=None)


@contextmanager
def checking(check: Check) -> Iterator[None]:
    """Make every data wait in this thread call ``check``, including waits inside the user's code."""
    before = _check.set(check)
    try:
        yield
    finally:
        _check.reset(before)


def announce_reader() -> None:
    """Notify the job's worker that this process reports data waits, even if it never has to wait."""
    tell_worker(time.monotonic(), is_over=True)


def wait_until(
    has_arrived: Callable[[float], bool],
    what: Callable[[], str],
    problem: Callable[[], str],
    check: Check | None = None,
) -> None:
    """Wait for data that another thread is fetching, logging the wait and reporting it to the worker.

    Args:
        has_arrived: waits up to the given number of seconds, and returns whether the data is ready.
        what: returns a description of the data, for messages.
        problem: returns the store's current error, if any.

    Raises:
        DataAway: the data has not arrived within ``AWAY_LIMIT_S``.
    """
    started_s, poll_at_s, log_at_s = time.monotonic(), POLL_S, LOG_AFTER_S
    try:
        while not has_arrived(POLL_S):
            if (waited_s := time.monotonic() - started_s) < poll_at_s:
                continue
            poll_at_s = waited_s + POLL_S
            for callback in filter(None, (check, _check.get())):
                callback()
            tell_worker(started_s, problem(), is_over=False)
            text = f"{what()} for {waited_s:.0f} s. {problem()}".rstrip()
            if waited_s >= AWAY_LIMIT_S:
                raise DataAway(f"Gave up after waiting for {text}")
            if waited_s >= log_at_s:
                log_at_s += LOG_EVERY_S
                _log.warning("Waiting for %s", text)
    finally:
        tell_worker(started_s, is_over=True)


def with_retries(call: Callable[[], _T], check: Check | None = None, what: str = "a dataset") -> _T:
    """Run ``call`` in a thread, retrying on ``DataAway``, and wait for its result with ``wait_until``."""
    result: Future[_T] = Future()
    cancelled, problem = threading.Event(), [""]

    def work() -> None:
        try:
            result.set_result(retried(call, lambda: not cancelled.is_set(), note))
        except Exception as error:
            result.set_exception(error)

    def note(detail: str) -> None:
        problem[0] = detail

    # A standby process blocks at its first use of a socket, which must happen before the wait's timer starts.
    announce_reader()
    threads.start(work)
    try:
        wait_until(lambda s: bool(wait([result], s).done), lambda: what, lambda: problem[0], check)
    finally:
        cancelled.set()
    return result.result()
