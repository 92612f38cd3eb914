"""A limit on the requests of one job that are in flight, and on the bytes that they hold in memory."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from distroml.errors import DataAway

MAX_BYTES = 512 * 1024**2
"""The limit on one job's bytes in flight. A larger request runs alone."""
LEAST_BYTES = MAX_BYTES // 128
"""The minimum size charged for a request, which bounds the number of concurrent requests."""
WAIT_S = 120.0


class RequestLimiter:
    """A semaphore, weighted by bytes, for the requests of one job."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._held_bytes = 0

    @contextmanager
    def admitting(self, size_bytes: int) -> Iterator[None]:
        """Reserve ``size_bytes`` for the ``with`` block. Raise ``DataAway`` if that takes longer than ``WAIT_S``."""
        size_bytes = min(MAX_BYTES, max(LEAST_BYTES, size_bytes))
        with self._changed:
            if not self._changed.wait_for(
                lambda: self._held_bytes + size_bytes <= MAX_BYTES, WAIT_S
            ):
                raise DataAway(f"The job's earlier reads have not ended within {WAIT_S:.0f} s.")
            self._held_bytes += size_bytes
        try:
            yield
        finally:
            with self._changed:
                self._held_bytes -= size_bytes
                self._changed.notify(size_bytes // LEAST_BYTES + 1)
