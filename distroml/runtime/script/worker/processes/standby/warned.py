"""Notices a scheduler's warning that has reached all processes, and so a standby process too.

There it runs the script's handler, which would make the process save or stop as soon as it became a rank.
"""

from __future__ import annotations

import signal
from collections import Counter
from typing import Final

from distroml.common.host.process_tree import signals_of

_WARNINGS: Final = (signal.SIGUSR1, signal.SIGUSR2)
_received: Counter[int] = Counter()


def so_far() -> Counter[int]:
    """Count the warnings that this worker has received. Under ``distroml-run`` it blocks them."""
    while (pending := signal.sigtimedwait(_WARNINGS, 0)) is not None:
        _received[pending.si_signo] += 1
    return _received.copy()


def has_handled_one(pid: int, before: Counter[int]) -> bool:
    """Return whether a process has a handler for a warning that has come since the count was ``before``."""
    return any(number in signals_of(pid, "SigCgt") for number in so_far() - before)
