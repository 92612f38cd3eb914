"""The memory of one snapshot: a single block on the host, reused in each step, so that a checksum takes one call."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from itertools import accumulate

import torch
from torch import Tensor

from distroml.runtime.checkpoint import host_memory
from distroml.runtime.script.in_place.state.pickling import check_storable
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.tensor_bytes import ALIGNMENT

SAMPLED_WORDS = 2048


class Memory:
    """Each copy overwrites the one before."""

    def __init__(self) -> None:
        self._forms: list[tuple[torch.Size, torch.dtype]] = []
        self._words = torch.zeros(0, dtype=torch.int64, device="cpu")
        self._views: list[Tensor] = []
        self._devices: set[torch.device] = set()

    def copy(self, tensors: Sequence[Tensor]) -> list[Tensor]:
        """Contiguous copies that are complete on return.

        Raises:
            DistroMLError: one of them is not a plain dense tensor.
        """
        if (forms := [(one.shape, one.dtype) for one in tensors]) != self._forms:
            self._allocate(tensors)
            self._forms = forms
        with torch.no_grad():
            if self._devices:
                for view, one in zip(self._views, tensors, strict=True):
                    view.copy_(one, non_blocking=True)
            elif tensors:
                torch_compat.foreach_copy(self._views, tensors)
        for device in self._devices:
            torch.accelerator.current_stream(device).synchronize()
        return list(self._views)

    def checksum(self) -> int:
        return int(self._words.sum())

    def sample(self) -> int:
        """A checksum of evenly spread elements."""
        return int(self._words[:: len(self._words) // SAMPLED_WORDS | 1].sum())

    def _allocate(self, tensors: Sequence[Tensor]) -> None:
        for one in tensors:
            check_storable(one)
        self._devices = {one.device for one in tensors if not one.is_cpu}
        sizes = (-(-one.nbytes // ALIGNMENT) * ALIGNMENT for one in tensors)
        *offsets, size_bytes = accumulate(sizes, initial=0)
        block = torch.frombuffer(host_memory.allocate(size_bytes or ALIGNMENT), dtype=torch.uint8)
        if self._devices:
            with suppress(RuntimeError):  # copies are only slower then
                block = block.pin_memory()
        self._words = block.view(torch.int64)
        self._views = [
            block[at : at + one.nbytes].view(one.dtype).view(one.shape)
            for at, one in zip(offsets, tensors, strict=True)
        ]
