"""Rectangular regions of tensors, which describe sharded state in memory and in checkpoints."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import product
from math import prod

from msgspec import Struct

MAX_CUT_DIMENSIONS = 4
"""Maximum number of dimensions along which a tensor may be split; each doubles the work of ``check_cover``."""


class Region(Struct, frozen=True, gc=False):
    """A box of ``sizes`` elements starting at ``offsets`` in a tensor of ``shape``. It may be empty."""

    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]

    @classmethod
    def whole(cls, shape: Sequence[int]) -> Region:
        """Return the region that covers a whole tensor of ``shape``."""
        return cls(tuple(shape), (0,) * len(shape), tuple(shape))

    @property
    def numel(self) -> int:
        """The number of elements in the region."""
        return prod(self.sizes)

    @property
    def is_whole(self) -> bool:
        """Whether the region covers the whole tensor."""
        return self.sizes == self.shape

    @property
    def is_inside(self) -> bool:
        """Whether the region is within the tensor's bounds; a region read from a file may not be."""
        return len(self.shape) == len(self.offsets) == len(self.sizes) and all(
            0 <= side.start <= side.stop <= length
            for side, length in zip(self.index, self.shape, strict=True)
        )

    @property
    def cut_dimensions(self) -> list[int]:
        """The dimensions in which the region is shorter than the tensor."""
        return [at for at, size in enumerate(self.sizes) if size != self.shape[at]]

    @property
    def index(self) -> tuple[slice, ...]:
        """The slices that select the region from the whole tensor."""
        return tuple(
            slice(begin, begin + size) for begin, size in zip(self.offsets, self.sizes, strict=True)
        )

    def chunk(self, number: int, count: int, dimension: int = 0) -> Region:
        """Return part ``number`` of ``count``, split like ``torch.chunk``; the last parts may be short or empty."""
        length = self.sizes[dimension]
        chunk_size = -(-length // count)
        begin = min(number * chunk_size, length)
        offsets, sizes = list(self.offsets), list(self.sizes)
        offsets[dimension] += begin
        sizes[dimension] = min(chunk_size, length - begin)
        return Region(self.shape, tuple(offsets), tuple(sizes))

    def intersection(self, other: Region) -> Region:
        """Return the overlap with another region of the same tensor."""
        sides = list(zip(self.index, other.index, strict=True))
        offsets = tuple(max(a.start, b.start) for a, b in sides)
        sizes = tuple(max(0, min(a.stop, b.stop) - max(a.start, b.start)) for a, b in sides)
        return Region(self.shape, offsets, sizes)

    def within(self, outer: Region) -> Region:
        """Return this region in coordinates relative to the enclosing region ``outer``."""
        offsets = tuple(
            offset - origin for offset, origin in zip(self.offsets, outer.offsets, strict=True)
        )
        return Region(outer.sizes, offsets, self.sizes)

    def runs(self) -> Iterator[tuple[int, int]]:
        """Yield the start and length of each contiguous run of the region in the flattened tensor, in order."""
        if self.is_whole:
            yield 0, self.numel
            return
        last = self.cut_dimensions[-1]
        strides = [prod(self.shape[dimension + 1 :]) for dimension in range(last + 1)]
        for number in range(prod(self.sizes[:last])):
            begin, rest = self.offsets[last] * strides[last], number
            for dimension in reversed(range(last)):
                rest, at = divmod(rest, self.sizes[dimension])
                begin += (self.offsets[dimension] + at) * strides[dimension]
            yield begin, self.sizes[last] * strides[last]


def check_cover(name: str, regions: Sequence[Region]) -> None:
    """Check that each element of tensor ``name`` is in exactly one of ``regions``.

    Raises:
        ValueError: the check failed; the message names the tensor.
    """
    whole = Region.whole(regions[0].shape)
    if any(region.shape != whole.shape for region in regions):
        raise ValueError(f"the regions of tensor '{name}' disagree about its shape")
    if not all(region.is_inside for region in regions):
        raise ValueError(f"a region of tensor '{name}' lies outside of it")
    if (missing := whole.numel - sum(region.numel for region in regions)) > 0:
        raise ValueError(f"tensor '{name}' is missing {missing} of its {whole.numel} elements")
    cut = sorted({dimension for region in regions for dimension in region.cut_dimensions})
    if len(cut) > MAX_CUT_DIMENSIONS:
        raise ValueError(
            f"tensor '{name}' is cut along {len(cut)} dimensions, the limit is {MAX_CUT_DIMENSIONS}"
        )
    if _corners(regions, cut) != _corners([whole], cut):
        raise ValueError(f"regions of tensor '{name}' overlap")


def _corners(regions: Sequence[Region], dimensions: Sequence[int]) -> Counter[tuple[int, ...]]:
    """Return the difference array of the regions' coverage: their corners with alternating signs.

    Two sets of regions have equal arrays if and only if they cover each element equally often, which avoids comparing
    all pairs.
    """
    corners: Counter[tuple[int, ...]] = Counter()
    for region in regions:
        for is_end in product((0, 1), repeat=len(dimensions)):
            corner = tuple(
                region.offsets[dimension] + end * region.sizes[dimension]
                for dimension, end in zip(dimensions, is_end, strict=True)
            )
            corners[corner] += -1 if sum(is_end) % 2 else 1
    return corners
