"""A parallel map with bounded concurrency, for operations on many files or ranges of a store."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

MAX_AT_ONCE = 8
"""Maximum concurrent calls: enough to hide an object store's latency without overloading a disk."""

_In = TypeVar("_In")
_Out = TypeVar("_Out")


def for_each(work: Callable[[_In], _Out], items: Sequence[_In]) -> list[_Out]:
    """Call ``work`` on each item in threads and return the results in order. A failure cancels the rest."""
    if len(items) <= 1:
        return [work(item) for item in items]
    with ThreadPoolExecutor(min(MAX_AT_ONCE, len(items)), "checkpoint-read") as threads:
        futures = [threads.submit(work, item) for item in items]
        try:
            return [future.result() for future in futures]
        except BaseException:
            threads.shutdown(wait=True, cancel_futures=True)
            raise
