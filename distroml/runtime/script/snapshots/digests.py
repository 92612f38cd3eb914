"""Names the contents of tensors, at the speed of their device's memory."""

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
    """Summarize the bytes of each tensor and their order, whatever its dtype and device.

    The sums are taken on the device, so a thousandth of the bytes reach the host, with one wait for all tensors.
    """
    summaries = [_summary(one) for one in tensors]
    on_devices: dict[torch.device, list[int]] = defaultdict(list)
    for at, one in enumerate(summaries):
        if not one.is_cpu:
            on_devices[one.device].append(at)
    for places in on_devices.values():
        parts = [summaries[at] for at in places]
        copies = torch.cat(parts).cpu().split([len(one) for one in parts])
        for at, copy in zip(places, copies, strict=True):
            summaries[at] = copy
    return [
        blake3(one.nbytes.to_bytes(8)).update(tensor_view(summary)).digest(DIGEST_BYTES)
        for one, summary in zip(tensors, summaries, strict=True)
    ]


def checksum_of(tensors: Iterable[Tensor]) -> int:
    """Return a checksum of all elements of some tensors, whatever their order."""
    sums = (sum_of_words(flat_bytes(tensor.detach())) for tensor in tensors if tensor.numel())
    return sum(sums) % 2**63


def sum_of_words(data: Tensor) -> int:
    """A checksum of bytes at the speed of memory, for floats that arithmetic has changed. It misses a mere change of order."""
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
