"""``Region``: a box within a tensor. Pieces of a state are made of them, in memory and in checkpoints."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from itertools import product
from math import prod

from msgspec import Struct

MAX_CUT_DIMENSIONS = 4
"""Along how many dimensions one tensor may be cut; each doubles the work of ``check_cover``."""


class Region(Struct, frozen=True, gc=False):
    """``sizes`` elements from ``offsets`` on, in each dimension of a tensor of ``shape``. It may be empty."""

    shape: tuple[int, ...]
    offsets: tuple[int, ...]
    sizes: tuple[int, ...]

    @classmethod
    def whole(cls, shape: Sequence[int]) -> Region:
        """All of a tensor."""
        return cls(tuple(shape), (0,) * len(shape), tuple(shape))

    @property
    def numel(self) -> int:
        """Number of its elements."""
        return prod(self.sizes)

    @property
    def is_whole(self) -> bool:
        """Whether it is all of the tensor."""
        return self.sizes == self.shape

    @property
    def is_inside(self) -> bool:
        """Whether it lies within the tensor, which one that was read from a file may not."""
        return len(self.shape) == len(self.offsets) == len(self.sizes) and all(
            0 <= side.start <= side.stop <= length
            for side, length in zip(self.index, self.shape, strict=True)
        )

    @property
    def cut_dimensions(self) -> list[int]:
        """Those in which it is shorter than the tensor."""
        return [at for at, size in enumerate(self.sizes) if size != self.shape[at]]

    @property
    def index(self) -> tuple[slice, ...]:
        """What selects it from the whole tensor."""
        return tuple(
            slice(begin, begin + size) for begin, size in zip(self.offsets, self.sizes, strict=True)
        )

    def chunk(self, number: int, count: int, dimension: int = 0) -> Region:
        """One of ``count`` parts, cut as by ``torch.chunk``: the last ones may be shorter, or empty."""
        length = self.sizes[dimension]
        most = -(-length // count)
        begin = min(number * most, length)
        offsets, sizes = list(self.offsets), list(self.sizes)
        offsets[dimension] += begin
        sizes[dimension] = min(most, length - begin)
        return Region(self.shape, tuple(offsets), tuple(sizes))

    def intersection(self, other: Region) -> Region:
        """What it has in common with another region of the same tensor."""
        sides = list(zip(self.index, other.index, strict=True))
        offsets = tuple(max(a.start, b.start) for a, b in sides)
        sizes = tuple(max(0, min(a.stop, b.stop) - max(a.start, b.start)) for a, b in sides)
        return Region(self.shape, offsets, sizes)

    def within(self, outer: Region) -> Region:
        """The same elements, as a region of a tensor that has only ``outer``."""
        offsets = tuple(own - its for own, its in zip(self.offsets, outer.offsets, strict=True))
        return Region(outer.sizes, offsets, self.sizes)

    def runs(self) -> Iterator[tuple[int, int]]:
        """Begin and length of each stretch of its elements in the flattened tensor, in order."""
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
        ValueError: it is not; names the tensor.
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
    """The difference array of how often each element is covered: corners with alternating signs.

    Two sets of regions have the same one exactly if they cover the same, so no pairs need be compared.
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
