"""Measuring this process's memory, and releasing unused memory to the system."""

from __future__ import annotations

import gc
import re
from pathlib import Path
from typing import Final

from distroml.common.host.memory.advice import libc

WORTH_RELEASING_BYTES: Final = 64 * 1024 * 1024
"""The private memory size below which releasing unused memory is not worth the time."""


def private_bytes() -> int:
    """Return the size of this process's private dirty memory, or 0 if the system does not report it."""
    try:
        counters = Path("/proc/self/smaps_rollup").read_bytes()
    except OSError:
        return 0
    match = re.search(rb"Private_Dirty:\s+(\d+) kB", counters)
    return 1024 * int(match[1]) if match else 0


def release_unused() -> None:
    """Collect garbage and return free heap pages to the system, unless this process is small.

    Python triggers collections by object count, regardless of tensor sizes. By itself glibc releases only the end of
    its heap, so memory that was needed once would stay allocated.
    """
    if private_bytes() < WORTH_RELEASING_BYTES:
        return
    gc.collect()
    trim_heap()


def trim_heap() -> None:
    """Return the free pages of the heaps of all threads to the system."""
    if trim := getattr(libc(), "malloc_trim", None):  # musl has none
        trim(0)
