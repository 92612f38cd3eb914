"""Registration of an arena's pages with the GPU's driver, so that a device can use them while the host goes on."""

from __future__ import annotations

import threading
from bisect import bisect_left, bisect_right
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise
from typing import Any, Final

import torch
from torch import Tensor

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena

PORTABLE: Final = 1
"""``cudaHostRegisterPortable``, with which the memory is pinned for all devices."""
RANGE_BYTES: Final = 32 * 2**20
"""The most that one call pins. The driver takes no other call meanwhile, for about 3 ms."""

_kept: list[Pinning] = []


class Pinning:
    """The pinned ranges at the start of an arena's own pages. Forks do not inherit the arena's mapping."""

    def __init__(self, arena: Arena) -> None:
        self.arena = arena
        self._address = torch.frombuffer(arena.own_pages(1), dtype=torch.uint8).data_ptr()
        self._bounds = [0]
        """Where the ranges begin and end among the own pages."""
        self._device: torch.device | None = None
        self._has_failed = False
        self._changing = threading.Lock()

    @classmethod
    def of(cls, arena: Arena) -> Pinning:
        """Take over an arena to write it. If it is the one that was kept, the result has the earlier mapping instead."""
        while _kept:
            # Another writer may have given pages back. The device would go on using those, and not the file's new ones.
            if (kept := _kept.pop()).arena.version == arena.version:
                arena.close()
                return kept
            kept.release()
            kept.arena.close()
        arena.trim()
        return cls(arena)

    @property
    def size(self) -> int:
        """The number of bytes that are pinned."""
        return self._bounds[-1]

    def keep(self) -> None:
        """Leave the arena mapped and pinned for this process's next generation."""
        _kept.append(self)

    def extend(self, size: int, device: torch.device) -> None:
        """Pin the own pages that have the first ``size`` bytes, or say once that this is impossible."""
        size = len(self.arena.own_pages(size))
        with self._changing:
            while (begin := self.size) < size and not self._has_failed:
                length, address = min(RANGE_BYTES, size - begin), self._address + begin
                if problem := _call(device, "cudaHostRegister", address, length, PORTABLE):
                    self._has_failed = True
                    say(
                        f"distroml: memory snapshots are slower, since {size - begin} bytes of host memory cannot be "
                        f"pinned for them: {problem}"
                    )
                else:
                    self._device = device
                    self._bounds.append(begin + length)

    def covers(self, data: Tensor) -> bool:
        """Return whether all of some bytes on the host are pinned."""
        return bool(0 <= data.data_ptr() - self._address <= self.size - data.nbytes)

    def parts(self, data: Tensor) -> list[slice]:
        """Cut flat bytes on the host where ranges meet. CUDA refuses a copy that lies only partly in a range."""
        begin, bounds = data.data_ptr() - self._address, self._bounds
        within = bounds[bisect_right(bounds, begin) : bisect_left(bounds, begin + len(data))]
        cuts = 0, *(bound - begin for bound in within), len(data)
        return [slice(*ends) for ends in pairwise(cuts)]

    def release(self, size: int = 0) -> None:
        """Unpin the ranges beyond the first ``size`` bytes. Pages that are freed while pinned would stay in use."""
        with self._changing:
            while self._device is not None and len(self._bounds) > 1 and self._bounds[-2] >= size:
                _call(self._device, "cudaHostUnregister", self._address + self._bounds[-2])
                self._bounds.pop()


def _call(device: torch.device, name: str, *arguments: int) -> str:
    """Call a function of the device's runtime, and return what went wrong, if anything."""
    runtime: Callable[[], Any] | None = getattr(torch.get_device_module(device), "cudart", None)
    if runtime is None:
        return f"torch cannot register memory with {device.type}"
    # CUDA keeps an error for its thread, where torch would blame the script's next kernel for it.
    with ThreadPoolExecutor(1, "distroml-pinning") as thread:
        thread.submit(torch.accelerator.set_device_index, device.index).result()
        code = int(thread.submit(getattr(runtime(), name), *arguments).result())
    return f"CUDA error {code}" if code else ""
