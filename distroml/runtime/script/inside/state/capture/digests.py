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
CACHED_ROWS: Final = 256
"""How many rows a CPU sums at a time, 2 MB, so that the second of the two sums finds them in its cache."""


class Summaries:
    """The sums from which the digests of some tensors follow. ``add`` queues them on a tensor's device.

    They have a thousandth of the tensors' size, and lie in one block for each device, so that one copy fetches them.
    """

    def __init__(self, tensors: Sequence[Tensor]) -> None:
        self._sizes = [tensor.nbytes for tensor in tensors]
        self._places: list[tuple[torch.device, int]] = []
        ends = Counter[torch.device]()
        for tensor, size in zip(tensors, map(_summary_bytes, self._sizes), strict=True):
            self._places.append((device := tensor.device, ends[device]))
            ends[device] += size + -size % WORD_BYTES
        self.blocks = {
            at: torch.zeros(end, dtype=torch.uint8, device=at) for at, end in ends.items()
        }
        """The block of each device. Reading a result waits for it, unless it has been replaced with a copy on the host."""

    def add(self, index: int, tensor: Tensor, offset: int = 0) -> None:
        """Write the sums of a tensor's columns and rows, and then the bytes that fill no row.

        ``tensor`` may be only the part from the byte ``offset`` on. The parts come in order, and meet between two rows.
        """
        if not (size := tensor.nbytes):
            return
        (device, begin), rows = self._places[index], self._sizes[index] // ROW_BYTES
        block, rest = self.blocks[device], flat_bytes(tensor.detach())
        end = begin + (ROW_BYTES + WORD_BYTES * rows if rows else 0)
        if size >= ROW_BYTES:
            table, rest = rows_of_words(rest, ROW_WORDS)
            sums, first = block[begin:end].view(torch.int64), ROW_WORDS + offset // ROW_BYTES
            of_rows = sums[first : first + size // ROW_BYTES]
            _sum(table, sums[:ROW_WORDS], of_rows, is_first=not offset)
        if left := size % ROW_BYTES:
            block[end : end + left].copy_(rest)

    def summaries(self) -> list[memoryview]:
        views = {device: tensor_view(block) for device, block in self.blocks.items()}
        return [
            views[device][begin : begin + _summary_bytes(size)]
            for (device, begin), size in zip(self._places, self._sizes, strict=True)
        ]

    def digests(self) -> list[bytes]:
        return [*map(digest_of, self._sizes, self.summaries())]


def digests_of(tensors: Sequence[Tensor]) -> list[bytes]:
    """Return an order-sensitive digest of each tensor's bytes, independent of its dtype and device. It waits for the devices."""
    sums = Summaries(tensors)
    for index, tensor in enumerate(tensors):
        sums.add(index, tensor)
    return sums.digests()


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


def _sum(table: Tensor, columns: Tensor, rows: Tensor, *, is_first: bool) -> None:
    """Write the sums of the rows, and add those of the columns to what earlier parts have left."""
    if table.is_cpu and table.shape[0] > (count := CACHED_ROWS * torch.get_num_threads()):
        for part, of_rows in zip(table.split(count), rows.split(count), strict=True):
            _sum(part, columns, of_rows, is_first=False)
        return
    # The rows come first, since a CPU reads memory twice as fast in their order.
    torch.sum(table, 1, out=rows)
    if is_first:
        torch.sum(table, 0, out=columns)
    else:
        columns += table.sum(0)
