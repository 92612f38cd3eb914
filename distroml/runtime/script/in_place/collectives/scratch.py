"""Memory that one collective after the other works in."""

from __future__ import annotations

import torch
from torch import Tensor

from distroml.runtime.training.communication.device import CPU


def empty_bytes(size_bytes: int, device: torch.device = CPU) -> Tensor:
    """Return new memory, whatever default device the script has set."""
    return torch.empty(size_bytes, dtype=torch.uint8, device=device)


class Scratch:
    """A buffer that grows to its largest use. New host memory would cost a fault for each page, in each step."""

    def __init__(self, device: torch.device = CPU) -> None:
        self._device = device
        self._memory: Tensor | None = None

    def take(self, size_bytes: int) -> Tensor:
        """Return bytes that are the caller's until the next call."""
        if self._memory is None or len(self._memory) < size_bytes:
            self._memory = None  # before the larger one is allocated
            self._memory = empty_bytes(size_bytes, self._device)
        return self._memory[:size_bytes]
