"""API representations of the assignment of a dataset's files to hosts."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Annotated

from msgspec import Meta, Struct

if TYPE_CHECKING:
    from distroml.runtime.datasets.registry.holdings import Holding


class HostShare(Struct, frozen=True, kw_only=True):
    """The part of a dataset that is assigned to one host."""

    node: str
    files: int
    size_bytes: int
    shards: Annotated[
        list[int], Meta(description="logical shards of the host's ranks; empty without a job")
    ]


class PlacedFile(Struct, frozen=True, kw_only=True):
    """A dataset file on one host. For a job, size and samples count only the chunks read on that host."""

    number: Annotated[int, Meta(description="zero-based position in file name order")]
    name: str
    size_bytes: int
    samples: int


class DatasetPlacement(Struct, frozen=True, kw_only=True):
    """The hosts of a dataset, and a page of the files of one of them."""

    dataset: str
    job_id: str | None
    generation: Annotated[int | None, Meta(description="job generation that the ranks belong to")]
    total_files: int
    hosts: Annotated[list[HostShare], Meta(description="all hosts, ordered by name")]
    host: Annotated[str | None, Meta(description="host whose files are listed")]
    files: list[PlacedFile]
    next_at: Annotated[
        int | None, Meta(description="'at' value of the next page; null on the last")
    ]


def host_shares(holdings: Mapping[str, Holding], nodes: Sequence[str]) -> list[HostShare]:
    """Summarize each host's part of a dataset. For a job, ``nodes`` has the node of each logical shard."""
    shards_of: dict[str, list[int]] = {node: [] for node in holdings}
    for shard, node in enumerate(nodes):
        shards_of[node].append(shard)
    return [
        HostShare(
            node=node,
            files=len(holdings[node].files),
            size_bytes=int(holdings[node].sizes_bytes.sum()),
            shards=shards_of[node],
        )
        for node in sorted(holdings)
    ]


def placed_files(holding: Holding, names: Sequence[str], page: slice) -> list[PlacedFile]:
    rows = zip(*(column[page].tolist() for column in holding), strict=True)
    return [
        PlacedFile(number=number, name=names[number], size_bytes=size_bytes, samples=samples)
        for number, size_bytes, samples in rows
    ]
