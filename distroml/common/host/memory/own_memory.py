"""How much memory this process has, and giving back what it no longer uses."""

from __future__ import annotations

import gc
import re
from pathlib import Path
from typing import Final

from distroml.common.host.memory.advice import libc

WORTH_RELEASING_BYTES: Final = 64 * 1024 * 1024
"""A process with less has too little to give back for the time that it takes."""


def private_bytes() -> int:
    """What it has written and shares with no other process, such as the one that forked it; 0 where the system does not report it."""
    try:
        counters = Path("/proc/self/smaps_rollup").read_bytes()
    except OSError:
        return 0
    found = re.search(rb"Private_Dirty:\s+(\d+) kB", counters)
    return 1024 * int(found[1]) if found else 0


def release_unused() -> None:
    """Collect garbage, and return the free pages of the heap to the system.

    Python collects by the number of objects, whatever their tensors weigh. glibc returns only the end of its heap by itself,
    so what was needed once would stay for good.
    """
    if private_bytes() < WORTH_RELEASING_BYTES:
        return
    gc.collect()
    trim_heap()


def trim_heap() -> None:
    """Return the free pages of the heaps of all threads to the system."""
    if trim := getattr(libc(), "malloc_trim", None):  # musl has none
        trim(0)
