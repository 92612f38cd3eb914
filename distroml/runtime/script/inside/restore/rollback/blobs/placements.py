"""Where a rank's part of a DTensor lies in the whole tensor."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate, product
from math import prod
from typing import Any, NamedTuple

from distroml.errors import DistroMLError
from distroml.runtime.checkpoint.format.regions import Region
from distroml.runtime.training.state.values.variables.native import local_of


class _Cut(NamedTuple):
    """How one dimension of a mesh divides a dimension of the tensor."""

    coordinate: int
    ranks: int
    split_factor: int
    """The number of chunks that a strided shard divides one by one, and 1 for a plain shard."""


def places_of(tensor: Any) -> list[tuple[Region, Region]]:
    """Return the regions of a DTensor that this rank has, each with its place in the local tensor.

    Raises:
        DistroMLError: the placements do not tell. The message is a predicate.
    """
    mesh, local = tensor.device_mesh, local_of(tensor)
    if (coordinates := mesh.get_coordinate()) is None:
        return []
    local_shape, places = places_at(tuple(tensor.shape), tensor.placements, mesh.shape, coordinates)
    if local_shape != local.shape and (prod(local_shape) or local.numel()):
        raise DistroMLError("has shards of other sizes than its placements give")
    return places


def places_at(
    shape: tuple[int, ...],
    placements: Sequence[Any],
    mesh_shape: Sequence[int],
    coordinates: Sequence[int],
) -> tuple[tuple[int, ...], list[tuple[Region, Region]]]:
    """Return the shape of the local tensor at any place of a mesh, and what ``places_of`` would return there."""
    cuts: list[list[_Cut]] = [[] for _ in shape]
    for placement, coordinate, ranks in zip(placements, coordinates, mesh_shape, strict=True):
        if hasattr(placement, "dim"):
            cuts[placement.dim].append(
                _Cut(coordinate, ranks, getattr(placement, "split_factor", 1))
            )
        elif not placement.is_replicate():
            raise DistroMLError(f"has the placement {placement!r}")
    sides = [_own([range(length)], along) for length, along in zip(shape, cuts, strict=True)]
    local_shape, places = tuple(sum(map(len, spans)) for spans in sides), []
    for box in product(*(zip(spans, accumulate(map(len, spans), initial=0), strict=False) for spans in sides)):  # fmt: skip
        sizes = tuple(len(span) for span, _ in box)
        region = Region(shape, tuple(span.start for span, _ in box), sizes)
        places.append((region, Region(local_shape, tuple(begin for _, begin in box), sizes)))
    return local_shape, places


def _own(spans: list[range], cuts: Sequence[_Cut]) -> list[range]:
    """Return the indices that the cuts leave to this rank, in their order in the local tensor."""
    if not cuts:
        return spans
    (coordinate, ranks, factor), *later = cuts
    if factor > 1 and factor == prod(cut.ranks for cut in later):
        # FSDP2 has cut what tensor parallelism left. With uneven shards, the order matters.
        return _chunk(_own(spans, later), coordinate, ranks)
    chunks = (_chunk(_chunk(spans, at, factor), coordinate, ranks) for at in range(factor))
    return _own([span for chunk in chunks for span in chunk], later)


def _chunk(spans: list[range], number: int, count: int) -> list[range]:
    """Return part ``number`` of ``count`` of some indices, split like ``torch.chunk``."""
    size = -(-sum(map(len, spans)) // count)
    begins = accumulate((-len(span) for span in spans), initial=number * size)
    parts = (span[max(0, at) : max(0, at + size)] for span, at in zip(spans, begins, strict=False))
    return [part for part in parts if part]
