"""Bootstraps a cluster again from an earlier state, in the Raft directory of a stopped node.

The new log starts after a Raft snapshot in which that node is the only voter. It belongs to a later **cluster
timeline**: links reject nodes of a different timeline, and a node that meets a later one stops permanently
(`reconfiguration.hear`).
"""

from __future__ import annotations

import time
from pathlib import Path

import msgspec

from distroml.consensus.raft.log import LogImage
from distroml.consensus.raft.membership import FOUNDERS, MEMBERS, Membership, Voter, membership_in
from distroml.consensus.raft.messages import NO_OP, REGULAR
from distroml.consensus.raft.snapshot import Snapshot
from distroml.consensus.raft.storage.directory import inspect_storage, replace_storage
from distroml.consensus.raft.storage.disk import RealDisk
from distroml.consensus.raft.storage.wal import Identity


class StoredLog(msgspec.Struct, frozen=True):
    """The Raft snapshot and log on a node's disk. The last entries may be uncommitted."""

    snapshot: Snapshot | None
    entries: list[tuple[int, bytes]]
    """(index, command) of the state machine's entries after the snapshot."""
    last_index: int
    last_term: int
    known_committed: int
    timeline: int
    voters: tuple[str, ...]
    """The voters' names; empty on a learner whose log does not list them."""
    membership: Membership


def read_log(raft_directory: Path, *, cluster_id: str, name: str) -> StoredLog:
    """Read a stopped node's Raft directory without modifying it.

    Raises StorageCorrupt, StorageInUse or OSError.
    """
    image, snapshot, founders = inspect_storage(
        raft_directory, Identity(cluster_id, name), RealDisk()
    )
    covered = 0 if snapshot is None else snapshot.index
    membership = FOUNDERS if snapshot is None else snapshot.membership
    entries = []
    for command, index, _ in image.entries[1:]:
        if index > covered and command[:1] == REGULAR:
            entries.append((index, command[1:]))
        elif index > covered and command[:1] == MEMBERS:
            membership = membership_in(command)
    return StoredLog(
        snapshot=snapshot,
        entries=entries,
        last_index=image.last_index,
        last_term=image.last_term,
        known_committed=max(covered, image.held.get(name, 0)),
        timeline=membership.timeline,
        voters=membership.names or founders,
        membership=membership,
    )


def refound(
    raft_directory: Path,
    *,
    cluster_id: str,
    name: str,
    index: int,
    term: int,
    state: bytes,
    after_timeline: int,
    revived: bool = False,
) -> None:
    """Atomically replace the Raft directory with a single-voter log that holds `state` at `index`.

    Any existing log is preserved in the subdirectory `before-TIMELINE`. `revived` means that former voters may still be
    running, so nodes continue to dial every peer named in their flags.

    Raises StorageCorrupt, StorageInUse or OSError.
    """
    # Use the clock, so that the later of two restores from the same state wins.
    timeline = max(after_timeline + 1, time.time_ns() // 1000)
    membership = Membership((Voter(name),), term, index, timeline, revived)
    snapshot = Snapshot.take(index, term, [name], state, membership)
    image = LogImage([(NO_OP, index, term)], term, None, proven=True)
    replace_storage(raft_directory, Identity(cluster_id, name), RealDisk(), image, snapshot)
