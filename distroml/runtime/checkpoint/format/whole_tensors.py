"""Mapping between the full tensors of a state and the stored regions that they consist of.

Each region is stored as a separate tensor, such as ``model.w[0:4,0:8]``, so hashing, compression, references and
replication need not know about regions.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence

from msgspec import Struct

from distroml.runtime.checkpoint.format.regions import Region, check_cover
from distroml.runtime.checkpoint.format.shard_file import TensorRecord


class WholeTensor(Struct, frozen=True):
    """A full tensor of the state, which may be stored as several regions."""

    name: str
    dtype: str
    shape: tuple[int, ...]
    parts: tuple[tuple[TensorRecord, Region], ...]
    """The stored tensors that make up this tensor, each with the region that it covers."""


def stored_name(name: str, region: Region) -> str:
    """Return the name under which a region of tensor ``name`` is stored in a checkpoint."""
    if region.is_whole:
        return name
    return f"{name}[{','.join(f'{side.start}:{side.stop}' for side in region.index)}]"


def whole_name(stored: str, region: Region) -> str:
    """Return the name of the full tensor that a stored region belongs to."""
    return stored if region.is_whole else stored.rpartition("[")[0]


def join_regions(
    records: Iterable[TensorRecord], regions: Mapping[str, Region]
) -> list[WholeTensor]:
    """Group stored tensors by the full tensor they belong to; ``regions`` lists the partial ones."""
    parts: dict[str, list[tuple[TensorRecord, Region]]] = defaultdict(list)
    for record in records:
        region = regions.get(record.name) or Region.whole(record.shape)
        parts[whole_name(record.name, region)].append((record, region))
    return [
        WholeTensor(name, group[0][0].dtype, group[0][1].shape, tuple(group))
        for name, group in parts.items()
    ]


def check_regions(records: Sequence[TensorRecord], regions: Mapping[str, Region]) -> None:
    """Check that the stored regions cover each full tensor exactly once.

    Raises:
        ValueError: the check failed; the message names the tensor.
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
