"""Founds a cluster anew from a state of itself, in the raft directory of a node that does not run.

The new log begins behind a snapshot in which that node is the only voter. It is of a later **timeline**: links refuse nodes of
another one, and a node that meets a later one stops for good (`reconfiguration.hear`).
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
    """What a node has on its disk. Its last entries may never have been committed."""

    snapshot: Snapshot | None
    entries: list[tuple[int, bytes]]
    """(index, command) of the state machine's entries after the snapshot."""
    last_index: int
    last_term: int
    known_committed: int
    timeline: int
    voters: tuple[str, ...]
    """Empty on a learner whose log does not show them."""
    membership: Membership


def read_log(raft_directory: Path, *, cluster_id: str, name: str) -> StoredLog:
    """Changes nothing. Raises StorageCorrupt, StorageInUse or OSError."""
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
    """Make the directory hold `state` as of entry `index`, or what it held before, whenever we die.

    A log that is there is kept in its subdirectory `before-TIMELINE`.

    Args:
        revived: former voters may still run, so nodes keep dialing all that their flags name.

    Raises:
        StorageCorrupt, StorageInUse, OSError
    """
    # By the clock, so that of two that begin from the same state the later one wins.
    timeline = max(after_timeline + 1, time.time_ns() // 1000)
    membership = Membership((Voter(name),), term, index, timeline, revived)
    snapshot = Snapshot.take(index, term, [name], state, membership)
    image = LogImage([(NO_OP, index, term)], term, None, proven=True)
    replace_storage(raft_directory, Identity(cluster_id, name), RealDisk(), image, snapshot)
