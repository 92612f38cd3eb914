"""The host memory into which a newcomer receives tensors."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from distroml.runtime.checkpoint import host_memory
from distroml.runtime.training.state.values.tensor_bytes import aligned

BLOCK_BYTES = 32 * 2**20
"""The allocation size for received tensors: large enough for huge pages, small enough to be freed soon."""


class Reserve:
    """A source of memory that is cut from blocks. A rehearsal touches those ahead of time."""

    def __init__(self) -> None:
        self._touched: dict[int, list[memoryview]] = {}
        self._free = memoryview(b"")

    def touch(self, sizes: Iterable[int], enough: Callable[[], bool]) -> None:
        """Fault in the blocks that ``take`` will need for these sizes in bytes, until ``enough`` returns True."""
        free_bytes = 0
        for size_bytes in sizes:
            if size_bytes > free_bytes:
                free_bytes = max(size_bytes, BLOCK_BYTES)
                host_memory.touch(block := host_memory.allocate(free_bytes), enough)
                self._touched.setdefault(free_bytes, []).append(block)
            free_bytes -= aligned(size_bytes)

    def take(self, size_bytes: int) -> memoryview:
        if size_bytes > len(self._free):
            touched = self._touched.get(block_bytes := max(size_bytes, BLOCK_BYTES))
            self._free = touched.pop() if touched else host_memory.allocate(block_bytes)
        taken, self._free = self._free[:size_bytes], self._free[aligned(size_bytes) :]
        return taken
