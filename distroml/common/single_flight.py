"""One piece of work for all threads that want its result at the same time."""

from __future__ import annotations

import threading
from collections.abc import Callable, Hashable
from concurrent.futures import Future
from copy import copy

from distroml.errors import DataAway

FOLLOW_LIMIT_S = 600.0


class SingleFlight:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._under_way: dict[Hashable, Future[bytes]] = {}

    def share(self, key: Hashable, work: Callable[[], bytes]) -> bytes:
        """The result of ``work``, or of the call with the same key that is under way; the same for an exception."""
        mine: Future[bytes] = Future()
        with self._lock:
            flight = self._under_way.setdefault(key, mine)
        if flight is not mine:
            return _followed(flight)
        try:
            mine.set_result(work())
        except BaseException as error:
            mine.set_exception(error)
            raise
        finally:
            with self._lock:
                del self._under_way[key]
        return mine.result()


def _followed(flight: Future[bytes]) -> bytes:
    try:
        error = flight.exception(FOLLOW_LIMIT_S)
    except TimeoutError:
        raise DataAway(f"A chunk has been in flight for {FOLLOW_LIMIT_S:.0f} s.") from None
    if error is not None:
        raise copy(error)  # a traceback of its own
    return flight.result()
