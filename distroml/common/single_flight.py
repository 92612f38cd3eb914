"""Deduplication of concurrent calls across threads."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from copy import copy

from distroml.errors import DataAway

FOLLOW_LIMIT_S = 600.0


class SingleFlight:
    """A thread-safe group of calls in which concurrent callers with the same key share one execution."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._under_way: dict[Hashable, Future[bytes]] = {}

    def share(self, key: Hashable, work: Callable[[], bytes]) -> bytes:
        """Call ``work``, or wait for the call in progress with the same key and share its result or exception."""
        future: Future[bytes] = Future()
        with self._lock:
            flight = self._under_way.setdefault(key, future)
        if flight is not future:
            return _await_shared_result(flight)
        try:
            future.set_result(work())
        except BaseException as error:
            future.set_exception(error)
            raise
        finally:
            with self._lock:
                del self._under_way[key]
        return future.result()


def _await_shared_result(flight: Future[bytes]) -> bytes:
    """Wait for another thread's call, and return its result or raise a copy of its exception."""
    try:
        error = flight.exception(FOLLOW_LIMIT_S)
    except TimeoutError:
        raise DataAway(f"A chunk has been in flight for {FOLLOW_LIMIT_S:.0f} s.") from None
    if error is not None:
        raise copy(error)  # a traceback of its own
    return flight.result()
