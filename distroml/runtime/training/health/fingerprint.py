"""A checksum of a tensor's bits that is as fast as reading them, on any device."""

from __future__ import annotations

import torch
from torch import Tensor

from distroml.runtime.training.state.values.tensor_bytes import flat_bytes

WORD_BYTES = 8


def fingerprint(tensor: Tensor) -> Tensor:
    """The wrapping sum of its 64-bit words, on its device: any flipped bit changes it. The host does not wait."""
    data = flat_bytes(tensor.detach())
    if data.storage_offset() % WORD_BYTES:
        data = data.clone()
    end = len(data) - len(data) % WORD_BYTES
    total = data[:end].view(torch.int64).sum()
    return total if end == len(data) else total + data[end:].sum()
