"""Digests and checksums of tensors, computed at the speed of their device's memory."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final

import torch
from blake3 import blake3
from torch import Tensor

from distroml.runtime.training.state.values.tensor_bytes import flat_bytes, tensor_view
from distroml.runtime.training.state.values.words import WORD_BYTES, rows_of_words

ROW_WORDS: Final = 1021
"""The width of the table whose rows and columns a digest sums. It is a prime, so that it lines up with no usual shape."""
ROW_BYTES: Final = WORD_BYTES * ROW_WORDS
"""The size below which a tensor's summary is its contents."""
DIGEST_BYTES: Final = 16


class Summaries:
    """The sums from which the digests of some tensors follow. Creating it queues them on the tensors' devices.

    They have a thousandth of the tensors' size, and lie in one block for each device, so that one copy fetches them.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._sizes = [tensor.nbytes for tensor in tensors]
        self._places: list[tuple[torch.device, slice]] = []
        ends = Counter[torch.device]()
        for tensor in tensors:
            begin, size = ends[device := tensor.device], _summary_bytes(tensor.nbytes)
            self._places.append((device, slice(begin, begin + size)))
            ends[device] += size + -size % WORD_BYTES
        self.blocks = {
            at: torch.zeros(end, dtype=torch.uint8, device=at) for at, end in ends.items()
        }
        """The block of each device. Reading a result waits for it, unless it has been replaced with a copy on the host."""
        for tensor, (device, place) in zip(tensors, self._places, strict=True):
            _summarize(tensor, self.blocks[device][place])

    def summaries(self) -> list[memoryview]:
        views = {device: tensor_view(block) for device, block in self.blocks.items()}
        return [views[device][place] for device, place in self._places]

    def digests(self) -> list[bytes]:
        return [*map(digest_of, self._sizes, self.summaries())]


def digests_of(tensors: Sequence[Tensor]) -> list[bytes]:
    """Return an order-sensitive digest of each tensor's bytes, independent of its dtype and device. It waits for the devices."""
    return Summaries(tensors).digests()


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


def _summary_bytes(size: int) -> int:
    rows, rest = divmod(size, ROW_BYTES)
    return int(ROW_BYTES + WORD_BYTES * rows + rest if rows else max(1, rest))


def _summarize(tensor: Tensor, summary: Tensor) -> None:
    """Write the sums of a tensor's columns and rows, and then the bytes that fill no row."""
    if not tensor.numel():
        return
    rest = flat_bytes(tensor.detach())
    if tensor.nbytes >= ROW_BYTES:
        table, rest = rows_of_words(rest, ROW_WORDS)
        sums = summary[: len(summary) - len(rest)].view(torch.int64)
        torch.sum(table, 0, out=sums[:ROW_WORDS])
        torch.sum(table, 1, out=sums[ROW_WORDS:])
        summary = summary[len(summary) - len(rest) :]
    summary.copy_(rest)
