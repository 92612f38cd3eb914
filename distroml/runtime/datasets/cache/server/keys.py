"""The keys under which nodes cache chunks and request them from each other. No I/O.

An index is written by a job, so it can claim any hash. In a cluster with projects, a chunk's key therefore includes its
source URL, so that a dataset gets only cached data that came from its own location.
"""

from __future__ import annotations

import re

from blake3 import blake3

from distroml.consensus.state import ClusterState
from distroml.spec.store_urls import HUB

_COMMIT = re.compile("@[0-9a-f]{40}")


def scope_of(state: ClusterState, url: str) -> bytes:
    """Return the cache namespace of the dataset at ``url``. The empty namespace is shared by all datasets."""
    if not state.projects:
        return b""
    # The commits of a repository have most of their files in common.
    return (_COMMIT.sub("", url, count=1) if url.startswith(f"{HUB}://") else url).encode()


def key_of(digest: bytes, scope: bytes) -> bytes:
    """Return the cache key of a chunk within ``scope``. The key has the same length as the hash."""
    return blake3(digest + scope).digest(len(digest)) if scope else digest
