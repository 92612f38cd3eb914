"""A limit on the requests of one job that are in flight, and on the bytes that they hold in memory."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

from distroml.errors import DataAway

MAX_BYTES = 512 * 1024**2
"""A larger request goes alone."""
LEAST_BYTES = MAX_BYTES // 128
"""What a request counts for at least, which limits their number."""
WAIT_S = 120.0


class Gate:
    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._held_bytes = 0

    @contextmanager
    def admitting(self, size_bytes: int) -> Iterator[None]:
        """Raises ``DataAway`` if the request is not admitted in time."""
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
