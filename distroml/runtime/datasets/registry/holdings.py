"""Computes each host's portion of a dataset, from the cluster's placement or from what a job's ranks read.

Each function caches its last result, because clients request it page by page.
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
    """One host's file numbers in ascending order, with its share of each file's bytes and samples."""

    files: Numbers
    sizes_bytes: Numbers
    samples: Numbers


@lru_cache(maxsize=1)
def placed(index: Index, roster: Roster) -> Mapping[str, Holding]:
    """Assign each file to one of the roster's hosts, and return the files of each host."""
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
    """Return the files that each host reads when ``hosts[s]`` computes logical shard s.

    A file at the boundary between two shards may appear on two hosts.
    """
    chunks = index.chunks
    # The seed orders the chunks within a lane, and moves none to another.
    order = LaneOrder(index.ids, chunks["file"], len(index.names), index.digest, 0, lanes)
    by_host: dict[str, list[Numbers]] = {}
    for shard, host in enumerate(hosts):
        by_host.setdefault(host, []).append(order.chunks_of_shard(shard, len(hosts)))
    holdings = {}
    for host, shard_chunks in by_host.items():
        host_chunks = np.unique(np.concatenate(shard_chunks))
        files, firsts = np.unique(chunks["file"][host_chunks], return_index=True)
        sizes_bytes, samples = (
            np.add.reduceat(chunks[column][host_chunks], firsts) for column in ("length", "rows")
        )
        holdings[host] = Holding(files, sizes_bytes, samples)
    return holdings
