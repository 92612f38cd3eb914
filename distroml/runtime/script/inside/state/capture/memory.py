"""Copies a snapshot's tensors into reused host memory. On a device, a copy would nearly double what a rank needs."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import accumulate
from typing import Final

import torch
from torch import Tensor

from distroml.runtime.checkpoint import host_memory
from distroml.runtime.script.inside.state.capture.digests import checksum_of, sum_of_words
from distroml.runtime.script.inside.state.capture.pickling import check_storable
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.pinned import PinnedMemory
from distroml.runtime.training.state.values.tensor_bytes import ALIGNMENT, aligned, flat_bytes

SAMPLED_WORDS: Final = 2048
_NOTHING: Final = torch.zeros(0, dtype=torch.int64, device="cpu")


class Memory:
    """Reusable host memory for the tensors of one memory snapshot.

    CPU tensors share a single block, so that copying and checksumming take one call each.
    """

    def __init__(self) -> None:
        self._pinned = PinnedMemory("steps")
        self._forms: list[tuple[torch.Size, torch.dtype, bool]] = []
        self._block = self._words = _NOTHING
        self._views: list[Tensor] = []
        self._fetched: list[Tensor] = []
        """The copies of a device's tensors."""

    def copy(self, tensors: Sequence[Tensor], *, waits: bool = True) -> list[Tensor]:
        """Return contiguous host copies of ``tensors``, overwriting the previous copies.

        Args:
            waits: if False, copies from a device are only queued on its current stream.

        Raises:
            DistroMLError: one of them is not a plain dense tensor.
        """
        on_host = [tensor for tensor in tensors if tensor.is_cpu]
        if (
            forms := [(tensor.shape, tensor.dtype, tensor.is_cpu) for tensor in tensors]
        ) != self._forms:
            for tensor in tensors:
                check_storable(tensor)
            self._lay_out(on_host)
            self._forms = forms
        if on_host:
            with torch.no_grad():
                torch_compat.foreach_copy(self._views, on_host)
        if len(on_host) == len(tensors):
            self._fetched = []
            return list(self._views)
        self._fetched = self._pinned.copy(
            [tensor for tensor in tensors if not tensor.is_cpu], waits=waits
        )
        views, fetched = iter(self._views), iter(self._fetched)
        return [next(views if tensor.is_cpu else fetched) for tensor in tensors]

    def checksum(self) -> int:
        """Return a checksum of all bytes of the last copies."""
        return (int(self._words.sum()) + checksum_of(self._fetched)) % 2**63

    def sample(self) -> int:
        """Return a checksum of evenly spread elements of the last copies."""
        total = int(self._words[:: len(self._words) // SAMPLED_WORDS | 1].sum())
        if self._fetched:
            stride = sum(tensor.nbytes for tensor in self._fetched) // (8 * SAMPLED_WORDS) | 1
            parts = [flat_bytes(tensor)[::stride] for tensor in self._fetched if tensor.numel()]
            total += sum_of_words(torch.cat(parts)) if parts else 0
        return total % 2**63

    def _lay_out(self, tensors: Sequence[Tensor]) -> None:
        sizes = (aligned(tensor.nbytes) for tensor in tensors)
        *offsets, size_bytes = accumulate(sizes, initial=0)
        size_bytes = size_bytes or ALIGNMENT
        if not size_bytes <= len(self._block) < 2 * size_bytes:
            self._block = torch.frombuffer(host_memory.allocate(size_bytes), dtype=torch.uint8)
        else:
            self._block[:size_bytes].zero_()  # ranks compare checksums, which cover the gaps too
        self._words = self._block[:size_bytes].view(torch.int64)
        self._views = [
            self._block[offset : offset + tensor.nbytes].view(tensor.dtype).view(tensor.shape)
            for offset, tensor in zip(offsets, tensors, strict=True)
        ]


def host_copies(tensors: Mapping[str, Tensor]) -> dict[str, Tensor]:
    """Return copies in new host memory."""
    return {name: tensor.detach().to("cpu", copy=True) for name, tensor in tensors.items()}
