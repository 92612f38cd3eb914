"""Partitions the parameters into the pieces of a sharded state, independently of the number of ranks."""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from itertools import pairwise

import torch
from torch import Tensor

from distroml.runtime.checkpoint.format.regions import Region

ALIGNMENT_ELEMENTS = 64
"""The multiple of elements at which parameters are split.

Kernels round the elements after their last full vector differently, so any other split would change an update.
"""
MIN_PART_ELEMENTS = 16_384
"""The minimum size of a part. A smaller one costs more to handle than it gains in balance."""

Cut = dict[str, dict[int, Region]]
"""The regions of each parameter, by piece. They cover it and do not overlap."""


@dataclass(frozen=True, eq=False)
class Part:
    """The region of one parameter that belongs to one piece, with its values."""

    piece: int
    region: Region
    values: Tensor

    def slot_of(self, whole: Tensor) -> Tensor:
        """Return this part's share of an optimizer's state tensor for the whole parameter."""
        return whole[self.region.index] if whole.shape == self.region.shape else whole


def split_rows(region: Region, count: int) -> list[Region]:
    """Split a region along its first dimension into at most ``count`` aligned parts of about equal size."""
    if not region.sizes or 0 in region.sizes:
        return [region]
    rows, *others = region.sizes
    unit_rows = ALIGNMENT_ELEMENTS // math.gcd(ALIGNMENT_ELEMENTS, math.prod(others))
    units = -(-rows // unit_rows)
    edges = sorted({min(rows, units * number // count * unit_rows) for number in range(count + 1)})
    first, *offsets = region.offsets
    return [
        Region(region.shape, (first + begin, *offsets), (end - begin, *others))
        for begin, end in pairwise(edges)
    ]


def balanced(parameters: Mapping[str, Tensor], pieces: int, whole: Collection[str] = ()) -> Cut:
    """Distribute parameters evenly over ``pieces`` partitions: split large ones, and assign parts to the least loaded.

    Args:
        whole: the names of the parameters that must not be split.
    """
    # Balance frozen and trained parameters separately, since only trained ones have optimizer state.
    loads_bytes = {True: [0] * pieces, False: [0] * pieces}
    cut: Cut = {name: {} for name in parameters}
    for name, parameter in sorted(parameters.items(), key=lambda item: -item[1].numel()):
        count = 1 if name in whole else min(pieces, _most_parts(parameter))
        regions = split_rows(Region.whole(parameter.shape), count)
        load_bytes = loads_bytes[parameter.requires_grad]
        lightest = heapq.nsmallest(len(regions), range(pieces), key=load_bytes.__getitem__)
        for piece, region in zip(sorted(lightest), regions, strict=True):
            cut[name][piece] = region
            load_bytes[piece] += math.prod(region.sizes) * parameter.element_size()
    return cut


def _most_parts(parameter: Tensor) -> int:
    """Return the maximum number of row ranges into which a parameter may be split.

    Fused optimizers need dense memory, so a transposed tensor is never split.
    """
    if parameter.numel() < MIN_PART_ELEMENTS:
        return 1
    strides = torch.empty_like(parameter, device="meta").stride()
    return parameter.numel() // MIN_PART_ELEMENTS if strides[0] == max(strides) else 1
