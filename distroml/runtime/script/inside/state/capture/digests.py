"""Digests and checksums of tensors, computed at the speed of their device's memory."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Sequence
from typing import Final

import torch
from blake3 import blake3
from torch import Tensor

from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view
from distroml.runtime.training.state.values.words import WORD_BYTES, rows_of_words

ROW_WORDS: Final = 1021
"""The width of the table whose rows and columns a digest sums. It is a prime, so that it lines up with no usual shape."""
DIGEST_BYTES: Final = 16


def digests_of(tensors: Sequence[Tensor]) -> list[bytes]:
    """Return an order-sensitive digest of each tensor's bytes, independent of its dtype and device.

    The sums are taken on the device, so a thousandth of the bytes reach the host, with one wait for all tensors.
    """
    summaries = [_summary(tensor) for tensor in tensors]
    on_devices: dict[torch.device, list[int]] = defaultdict(list)
    for index, summary in enumerate(summaries):
        if not summary.is_cpu:
            on_devices[summary.device].append(index)
    for indices in on_devices.values():
        parts = [summaries[index] for index in indices]
        copies = torch.cat(parts).cpu().split([len(part) for part in parts])
        for index, copy in zip(indices, copies, strict=True):
            summaries[index] = copy
    return [
        digest_of(tensor.nbytes, tensor_view(summary))
        for tensor, summary in zip(tensors, summaries, strict=True)
    ]


def digest_of(size_bytes: int, summary: memoryview) -> bytes:
    """Return the digest of a tensor of that size from its sums."""
    return blake3(size_bytes.to_bytes(8)).update(summary).digest(DIGEST_BYTES)


def checksum_of(tensors: Iterable[Tensor]) -> int:
    """Return a checksum of all elements of some tensors, whatever their order."""
    sums = (sum_of_words(flat_bytes(tensor.detach())) for tensor in tensors if tensor.numel())
    return sum(sums) % 2**63


def sum_of_words(data: Tensor) -> int:
    """Return a fast additive checksum of a byte tensor. It detects changed values, but not reordering."""
    words, rest = rows_of_words(data, 1)
    return int(words.sum()) ^ (int(rest.sum()) if len(rest) else 0)


def _summary(tensor: Tensor) -> Tensor:
    if not tensor.numel():
        return torch.zeros(1, dtype=torch.uint8, device="cpu")
    data = flat_bytes(tensor.detach())
    if len(data) < WORD_BYTES * ROW_WORDS:
        return data
    table, rest = rows_of_words(data, ROW_WORDS)
    return torch.cat([flat_bytes(table.sum(0)), flat_bytes(table.sum(1)), rest])
