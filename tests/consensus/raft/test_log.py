"""The size of the in-memory Raft log, which triggers compaction."""

from __future__ import annotations

import pytest

from distroml.consensus.raft.log import RaftLog, blank_image
from distroml.consensus.raft.messages import REGULAR
from distroml.consensus.raft.snapshot import Snapshot


@pytest.mark.parametrize("anchor_index", [1, 2, 4])
def test_compaction_counts_only_the_bytes_that_remain(anchor_index: int) -> None:
    log = RaftLog(blank_image())
    for index in (2, 3, 4):
        log.append(REGULAR + bytes(1000), index, 1)

    log.compact(Snapshot.take(4, 1, ["a"], b"state"), anchor_index)

    assert log.payload_bytes == sum(len(command) for command, _, _ in log.entries)
