"""The tensors of a state, and the stored tensors that each consists of. Pure.

A region is stored as a tensor of its own, such as ``model.w[0:4,0:8]``. So hashes, compression, references and copies of files
need not know of regions.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from distroml.runtime.checkpoint.format.regions import Region, check_cover
from distroml.runtime.checkpoint.format.shard_file import TensorRecord


class WholeTensor(Struct, frozen=True):
    """One tensor of the state."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    parts: tuple[tuple[TensorRecord, Region], ...]
    """Its stored tensors, and the region that each has."""


def stored_name(name: str, region: Region) -> str:
    """What a region of tensor ``name`` is called in a checkpoint."""
    if region.is_whole:
        return name
    return f"{name}[{','.join(f'{side.start}:{side.stop}' for side in region.index)}]"


def whole_name(stored: str, region: Region) -> str:
    """Undo ``stored_name``."""
    return stored if region.is_whole else stored.rpartition("[")[0]


def join_regions(
    records: Iterable[TensorRecord], regions: Mapping[str, Region]
) -> list[WholeTensor]:
    """Group stored tensors by the tensor that they are of; ``regions`` has those that are not whole."""
    parts: dict[str, list[tuple[TensorRecord, Region]]] = defaultdict(list)
    for record in records:
        region = regions.get(record.name) or Region.whole(record.shape)
        parts[whole_name(record.name, region)].append((record, region))
    return [
        WholeTensor(name, found[0][0].dtype, found[0][1].shape, tuple(found))
        for name, found in parts.items()
    ]


def check_regions(records: Sequence[TensorRecord], regions: Mapping[str, Region]) -> None:
    """Check that stored tensors add up to whole ones.

    Raises:
        ValueError: they do not; names a tensor.
    """
    if not regions:
        return
    shapes = {record.name: record.shape for record in records}
    for name, region in regions.items():
        fits = shapes.get(name) == region.sizes and region.is_inside and region.numel > 0
        if not fits or stored_name(whole_name(name, region), region) != name:
            raise ValueError(f"tensor '{name}' is not the region that it is listed as")
    for tensor in join_regions(records, regions):
        if any(record.dtype != tensor.dtype for record, _ in tensor.parts):
            raise ValueError(f"the regions of tensor '{tensor.name}' disagree about its type")
        check_cover(tensor.name, [region for _, region in tensor.parts])
