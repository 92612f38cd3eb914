"""Detection of writes to tensors without reading all of their elements."""

from __future__ import annotations

import functools
import zlib
from collections import defaultdict
from collections.abc import Iterable

import torch
from torch import Tensor

from distroml.runtime.script.inside.state.capture.digests import checksum_of
from distroml.runtime.training import torch_compat
from distroml.runtime.training.state.values.tensor_bytes import tensor_view

SAMPLED_ELEMENTS = 32
"""The number of elements sampled per tensor.

A write through ``data``, as is common for weight averaging, does not change the tensor's version counter.
"""


class Fingerprint:
    """The version counters and sampled elements of some tensors, used to detect changes.

    The host synchronizes with the device only when two fingerprints are compared.

    Args:
        is_thorough: also compute a checksum of all elements, which synchronizes immediately.
    """

    def __init__(self, tensors: Iterable[Tensor], *, is_thorough: bool = False) -> None:
        self._tensors = list(tensors)
        self.versions = [torch_compat.version_of(tensor) for tensor in self._tensors]
        self.checksum = checksum_of(self._tensors) if is_thorough else None
        groups: dict[tuple[torch.device, torch.dtype], list[Tensor]] = defaultdict(list)
        with torch.no_grad():
            for tensor in self._tensors:
                if tensor.numel() and tensor.layout is torch.strided:
                    groups[tensor.device, tensor.dtype].append(sample_of(tensor))
            self._samples = [torch.cat(group) for group in groups.values()]

    @functools.cached_property
    def sample(self) -> int:
        """A checksum of the sampled elements, in 32 bits."""
        return zlib.crc32(b"".join(map(tensor_view, self._samples)))

    def retake(self) -> Fingerprint:
        """Return the fingerprint that the same tensors have now."""
        return Fingerprint(self._tensors, is_thorough=self.checksum is not None)

    def covers(self, tensors: Iterable[Tensor]) -> bool:
        """Return whether this fingerprint was taken of exactly these tensor objects."""
        return [*map(id, tensors)] == [*map(id, self._tensors)]

    def matches(self, other: Fingerprint) -> bool:
        own = self.versions, self.checksum, self.sample
        return own == (other.versions, other.checksum, other.sample)


def sample_of(tensor: Tensor) -> Tensor:
    """Return a view of evenly spaced elements on a tensor's diagonal. They are the same for any layout in memory."""
    return tensor.as_strided(*_diagonal(tensor.shape, tensor.stride()))


@functools.lru_cache(maxsize=4096)
def _diagonal(shape: tuple[int, ...], strides: tuple[int, ...]) -> tuple[tuple[int], tuple[int]]:
    count = min(SAMPLED_ELEMENTS, max(shape, default=1))
    steps = ((size - 1) // max(1, count - 1) for size in shape)
    return (count,), (sum(step * stride for step, stride in zip(steps, strides, strict=True)) or 1,)
