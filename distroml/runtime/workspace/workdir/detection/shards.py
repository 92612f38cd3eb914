"""Decides which shards of torch's distributed checkpoints are obsolete, and which a node must fetch.

The node of rank 0 has all files of each such checkpoint. Other nodes have only copies of their own ranks' shards.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping
from posixpath import dirname
from typing import Final

from distroml.model.trees import Entry, Tree, parents_of

_SHARD: Final = re.compile(r"(?:^|/)__(\d+)_\d+\.distcp$")
_METADATA: Final = re.compile(r"(?:^|/)(?:__\d+)?\.metadata$")


def is_shard(path: str) -> bool:
    return _SHARD.search(path) is not None


def of_other_ranks(trees: Iterable[Tree], ranks: Collection[int]) -> set[str]:
    """Return the shards that a node with ``ranks`` need not fetch: other ranks' shards beside its own."""
    paths = {entry.path for tree in trees for entry in tree.entries}
    writers = {path: int(match[1]) for path in paths if (match := _SHARD.search(path))}
    joint = {dirname(path) for path, rank in writers.items() if rank in ranks} - {""}
    return {path for path, rank in writers.items() if rank not in ranks and dirname(path) in joint}


def without_dropped(written: Mapping[str, Entry], first: Collection[str]) -> dict[str, Entry]:
    """Filter a node's written files to exclude the checkpoints that rank 0 has renamed or deleted.

    Args:
        first: the paths on the node of rank 0.
    """
    own = {dirname(path) for path in written if _METADATA.search(path)}
    joint = {dirname(path) for path in written if is_shard(path)} - own - {""}
    dropped = {
        parent for path in joint for parent in (path, *parents_of(path)) if parent not in first
    }
    return {
        path: entry
        for path, entry in written.items()
        if dropped.isdisjoint((path, *parents_of(path)))
    }
