"""Registration of an arena's pages with the GPU's driver, so that a device can write them while the host goes on."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

import torch
from torch import Tensor

from distroml.runtime.control.worker_side.console import say
from distroml.runtime.script.inside.restore.rollback.arenas.arena import Arena

PORTABLE: Final = 1
"""``cudaHostRegisterPortable``, with which the memory is pinned for all devices."""


class Pinning:
    """The pinned part of an arena, which grows with it. Forks do not inherit the arena's mapping."""

    def __init__(self, arena: Arena) -> None:
        self._arena = arena
        self._ranges: list[tuple[torch.device, int]] = []
        self.end = 0
        """The address at which the pinned part ends."""
        self._has_failed = False

    def covers(self, extent: Tensor, device: torch.device) -> bool:
        """Pin the arena as far as it is allocated if ``extent`` is not pinned yet, and return whether it is now."""
        if extent.data_ptr() >= self.end and not self._has_failed:
            # A copy must not span two registered ranges.
            pages = torch.frombuffer(self._arena.seal(), dtype=torch.uint8)
            begin, end = max(self.end, pages.data_ptr()), pages.data_ptr() + len(pages)
            problem = _call(device, lambda api: api.cudaHostRegister(begin, end - begin, PORTABLE))
            if problem:
                self._has_failed = True
                say(
                    f"distroml: memory snapshots are slower, since {end - begin} bytes of host memory cannot be "
                    f"pinned for them: {problem}"
                )
            else:
                self._ranges.append((device, begin))
                self.end = end
        return bool(extent.data_ptr() < self.end)

    def release(self) -> None:
        """Unpin all pages. Freed while pinned, they would stay in use, and the device would go on writing to them."""
        while self._ranges:
            device, begin = self._ranges.pop()
            _call(device, lambda api: api.cudaHostUnregister(begin))  # noqa: B023
        self.end = 0


def _call(device: torch.device, call: Callable[[Any], Any]) -> str:
    """Call the device's runtime, and return what went wrong, if anything."""
    runtime = getattr(torch.get_device_module(device), "cudart", None)
    if runtime is None:
        return f"torch cannot register memory with {device.type}"
    # CUDA keeps an error for its thread, where torch would blame the script's next kernel for it.
    with ThreadPoolExecutor(1, "distroml-pinning") as thread:
        thread.submit(torch.accelerator.set_device_index, device.index).result()
        code = int(thread.submit(call, runtime()).result())
    return f"CUDA error {code}" if code else ""
