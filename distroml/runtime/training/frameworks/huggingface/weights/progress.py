"""Reports weight loading as a data wait while it makes progress.

Otherwise a large model would exceed the start timeout, and the replacement worker would start over. The files are
memory-mapped, so progress is measured in page faults. A hung read causes none and still times out.
"""

from __future__ import annotations

import resource
import time
from collections.abc import Callable
from typing import Final

from distroml.runtime.control.worker_side.data_waits import tell_worker
from distroml.runtime.datasets.reading import threads
from distroml.runtime.datasets.stores.retrying import AWAY_LIMIT_S

POLL_S: Final = 1.0
QUIET_POLLS: Final = 5
"""The number of polls before reporting starts, so that short reads are not shown."""
MAX_POLLS: Final = int(AWAY_LIMIT_S / POLL_S)
MIN_PAGES: Final = 256
"""The page faults per poll that count as progress. An idle worker causes fewer."""


def report_while(is_reading: Callable[[], bool], model: str) -> None:
    """Start a background thread that reports loading progress while ``is_reading()`` is true."""
    threads.start(lambda: _watch(is_reading, model))


def _watch(is_reading: Callable[[], bool], model: str) -> None:
    pages, since_s = _pages(), None
    for poll in range(MAX_POLLS):
        threads.pause(POLL_S)
        if threads.is_ending() or not is_reading():
            break
        before, pages = pages, _pages()
        # A wait that is not renewed ends by itself.
        if poll >= QUIET_POLLS and pages - before >= MIN_PAGES:
            since_s = since_s or time.monotonic() - POLL_S
            tell_worker(since_s, f"The weights of {model} are being read.", is_over=False)
    # Send no final report: it would charge the time since the last poll to the first step's data wait.


def _pages() -> int:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_minflt + usage.ru_majflt + usage.ru_inblock
