"""Reports the reading of weights as a wait for data, for as long as it gets on.

Else a large model would exceed the start timeout, and the next worker would begin anew. The files are mapped, so there is no
call to count: what shows progress is that the kernel brings in pages. A read that hangs brings none, and is late as before.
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
"""Most reads are over by then, and are not worth showing."""
MAX_POLLS: Final = int(AWAY_LIMIT_S / POLL_S)
MIN_PAGES: Final = 256
"""Between two polls. The threads of an idle worker take fewer."""


def report_while(is_reading: Callable[[], bool], model: str) -> None:
    """Returns at once."""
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
    # No last word: it would add the time since the last poll to the wait of the first step.


def _pages() -> int:
    usage = resource.getrusage(resource.RUSAGE_SELF)
    return usage.ru_minflt + usage.ru_majflt + usage.ru_inblock
