"""Allocation of large host memory buffers.

The first access to a page costs several times as much as a copy, though less with huge pages. Buffers are therefore
reused, and those that cannot be are allocated in huge pages if available.
"""

from __future__ import annotations

import contextlib
import mmap
from collections.abc import Callable

HUGE_FROM_BYTES = 4 * 1024 * 1024
TOUCH_BYTES = 2 * 1024 * 1024
"""Bytes pre-faulted at a time; the interpreter is blocked meanwhile."""


def allocate(size_bytes: int) -> memoryview:
    """Allocate a zero-filled buffer that lives as long as any view of it."""
    if size_bytes < HUGE_FROM_BYTES:
        return memoryview(bytearray(size_bytes))
    memory = mmap.mmap(-1, size_bytes, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
    with contextlib.suppress(AttributeError, OSError):  # a system without huge pages
        memory.madvise(mmap.MADV_HUGEPAGE)
    return memoryview(memory)


def touch(memory: memoryview, enough: Callable[[], bool]) -> None:
    """Pre-fault the pages of ``memory`` by zeroing them, stopping early once ``enough`` returns True."""
    zeros = bytes(TOUCH_BYTES)
    for begin in range(0, len(memory), TOUCH_BYTES):
        if enough():
            return
        part = memory[begin : begin + TOUCH_BYTES]
        part[:] = zeros[: len(part)]
