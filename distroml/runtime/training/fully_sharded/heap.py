"""Has the host's memory of a freed unit go back to the system.

glibc takes blocks of up to 32 MiB from its heap. There the activations that are made next chip at the hole that a unit leaves, the
next unit no longer fits into it, and the process grows by the whole model in one forward pass.
"""

from __future__ import annotations

import ctypes
import platform
import statistics
from collections.abc import Sequence

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
LEAST_BYTES = 256 * 1024
"""Mapping smaller blocks costs more time than their memory is worth."""
MOST_BYTES = 32 * 1024 * 1024
"""glibc maps larger blocks by itself."""


def keep_off_the_heap(units_bytes: Sequence[int]) -> None:
    """From now on, give each block of about the size of these units a mapping of its own."""
    threshold_bytes = statistics.median_high(units_bytes) // 2
    if LEAST_BYTES <= threshold_bytes < MOST_BYTES and platform.libc_ver()[0] == "glibc":
        mallopt = ctypes.CDLL(None).mallopt
        mallopt(M_MMAP_THRESHOLD, threshold_bytes)
        mallopt(M_TRIM_THRESHOLD, MOST_BYTES)  # which no longer grows by itself
