"""Splits the memory of tensors into transfer rounds of bounded size."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

import torch
from torch import Tensor

from distroml.runtime.training.state.values.tensor_bytes import flat_bytes


def in_rounds(tensors: Sequence[Tensor], round_bytes: int) -> Iterator[list[Tensor]]:
    """Yield the tensors' memory as lists of byte views, each totaling at most ``round_bytes``."""
    parts: list[Tensor] = []
    remaining = round_bytes
    for tensor in tensors:
        left = flat_bytes(tensor)
        while len(left):
            part, left = left[:remaining], left[remaining:]
            parts.append(part)
            remaining -= len(part)
            if remaining == 0:
                yield parts
                parts, remaining = [], round_bytes
    if parts:
        yield parts


def staging_buffer(tensors: Sequence[Tensor], round_bytes: int) -> Tensor:
    """Allocate one buffer for all rounds of ``tensors``. A new buffer per round would fragment the heap."""
    return torch.empty(
        min(round_bytes, sum(tensor.nbytes for tensor in tensors)), dtype=torch.uint8
    )


def joined(parts: list[Tensor], staging: Tensor) -> Tensor:
    """Concatenate the parts of a round, using ``staging`` only if there are several."""
    if len(parts) <= 1:
        return parts[0] if parts else staging[:0]
    return torch.cat(parts, out=staging[: sum(map(len, parts))])
