"""What each host has of a dataset: by the cluster's placement, or by what the ranks of a job read. Pure.

The last result of each kind is kept, since its pages are asked for one by one.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from distroml.model.datasets.dataset import Lanes
from distroml.model.nodes.roster import Roster
from distroml.runtime.datasets.index import Index
from distroml.runtime.datasets.order.keyed import Numbers
from distroml.runtime.datasets.order.lanes import LaneOrder
from distroml.runtime.datasets.order.placement import place_files


class Holding(NamedTuple):
    """The files of one host in ascending order, with the bytes and samples that it has of each."""

    files: Numbers
    sizes_bytes: Numbers
    samples: Numbers


@lru_cache(maxsize=1)
def placed(index: Index, roster: Roster) -> Mapping[str, Holding]:
    """Each file on one of the roster's hosts."""
    if not any(roster.hosts):
        return {}
    posts = place_files(len(index.names), len(roster.hosts), roster.vacant)
    ends = np.cumsum(np.bincount(posts, minlength=len(roster.hosts)))
    by_post = np.split(np.argsort(posts, kind="stable"), ends[:-1])
    samples = index.samples_by_file()
    return {
        host: Holding(files, index.files["size_bytes"][files], samples[files])
        for host, files in zip(roster.hosts, by_post, strict=True)
        if host
    }


@lru_cache(maxsize=1)
def read_by(index: Index, lanes: Lanes, hosts: tuple[str, ...]) -> Mapping[str, Holding]:
    """What is read where ``hosts[s]`` computes logical shard s. A file at the boundary of two shards may be on two hosts."""
    chunks = index.chunks
    # The seed orders the chunks within a lane, and moves none to another.
    order = LaneOrder(index.ids, chunks["file"], len(index.names), index.digest, 0, lanes)
    by_host: dict[str, list[Numbers]] = {}
    for shard, host in enumerate(hosts):
        by_host.setdefault(host, []).append(order.chunks_of_shard(shard, len(hosts)))
    holdings = {}
    for host, of_shards in by_host.items():
        own = np.unique(np.concatenate(of_shards))
        files, firsts = np.unique(chunks["file"][own], return_index=True)
        sizes_bytes, samples = (
            np.add.reduceat(chunks[column][own], firsts) for column in ("length", "rows")
        )
        holdings[host] = Holding(files, sizes_bytes, samples)
    return holdings
