"""``Region``: a box within a tensor. Pieces of a state are made of them, in memory and in checkpoints."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec import Struct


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
