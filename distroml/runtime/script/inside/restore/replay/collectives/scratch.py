"""Scratch memory that successive collectives reuse."""

from __future__ import annotations

import torch
from torch import Tensor

from distroml.runtime.training.communication.device import CPU


def empty_bytes(size_bytes: int, device: torch.device = CPU) -> Tensor:
    """Allocate an uninitialized byte tensor on ``device``, ignoring the script's default device."""
    return torch.empty(size_bytes, dtype=torch.uint8, device=device)


class Scratch:
    """A reusable buffer that grows on demand, which avoids the page faults of allocating in every step."""

    def __init__(self, device: torch.device = CPU) -> None:
        self._device = device
        self._memory: Tensor | None = None

    def take(self, size_bytes: int) -> Tensor:
        """Return a byte tensor that is valid until the next call."""
        if self._memory is None or len(self._memory) < size_bytes:
            self._memory = None  # free it before allocating the larger buffer
            self._memory = empty_bytes(size_bytes, self._device)
        return self._memory[:size_bytes]
