"""Shared types of the consensus core: settings, status, errors and the state machine's contract.

Everything else under `consensus` uses them; they depend on nothing but msgspec.
"""

from __future__ import annotations

import enum
from collections.abc import Callable, Sequence
from typing import Protocol, runtime_checkable

import msgspec

MAX_VOTERS = 7
FEW_LEARNERS = 16
"""The maximum number of learners that receive entries and reports just as voters do.

With more, learners are served in rounds, and followers relay other nodes' reports to them.
"""
MAX_NAME_BYTES = 255
MAX_SNAPSHOT_BYTES = 512 * 1024 * 1024
"""The size limit of a Raft snapshot, which is held in memory while it is streamed."""


class ConsensusError(Exception):
    """Base class of the consensus core's errors."""


class NotLeader(ConsensusError):
    """This node does not lead; `leader` names the one that probably does, or is None."""

    def __init__(self, leader: str | None) -> None:
        self.leader = leader
        where = f"the leader is {leader!r}" if leader else "no leader is known yet, retry"
        super().__init__(f"this node is not the leader: {where}")


class EntryTooLarge(ConsensusError):
    """An entry exceeds the limit of the log."""

    def __init__(self, size_bytes: int, limit_bytes: int) -> None:
        super().__init__(
            f"entry of {size_bytes} bytes exceeds the limit of {limit_bytes} bytes; "
            "store the payload elsewhere and replicate a reference to it"
        )


class Overloaded(ConsensusError):
    """A bounded queue of the node is full; nothing was accepted, retry later."""


class StorageCorrupt(ConsensusError):
    """The Raft data on disk is damaged or inconsistent. The message says where, and what to do."""


class StorageInUse(ConsensusError):
    """Another process holds the data directory."""


class UnsafeLibrary(ConsensusError):
    """The installed Raft library is not the exact source that the overrides were made for."""


class UnreadableEntry(ConsensusError):
    """This version cannot read a committed entry that others can; the node stops before it."""

    def __init__(self, index: int, why: str) -> None:
        super().__init__(
            f"entry {index} of the log is of a newer version of distroml-node ({why}); upgrade this node"
        )


class SafetyViolation(ConsensusError):
    """An invariant of Raft does not hold; the node stops rather than acknowledge anything more."""


class Diverged(SafetyViolation):
    """This node's log or state differs from the cluster's. The node stops and quarantines its log."""


class VotersUnchanged(ConsensusError):
    """The leader refuses a change of voters."""


class ChangeNotConfirmed(ConsensusError):
    """A voter change was not confirmed in time. It may still be committed."""


class Role(enum.StrEnum):
    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"
    LEARNER = "learner"
    """Follows the log and never votes."""


class RaftSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Timing and limits of one node; all nodes of a cluster should agree on them."""

    election_min_s: float = 0.3
    """The minimum time without a message from the leader before a follower requests votes."""
    election_max_s: float = 0.6
    """Upper end of the random election timeout."""
    heartbeat_s: float = 0.06
    """Time between an idle leader's messages. The minimum election timeout must exceed 3 of them."""
    check_quorum_s: float = 1.0
    """The time without responses from a majority after which a leader steps down."""
    pre_vote_retry_s: float = 0.1
    """Mean pause between two rounds of pre-votes while no leader is known."""
    link_loss_election_s: float = 0.1
    """The maximum random delay before a pre-vote once the connection to the leader breaks."""
    alone_wait_s: float = 0.0
    """The time that a sole voter with an empty or copied directory waits before it leads.

    If its cluster has grown, this lets the other voters connect first.
    """
    compaction_entries: int = 10_000
    """Applied entries since the last snapshot that trigger the next one."""
    compaction_bytes: int = 64 * 1024 * 1024
    """Bytes of entries in the log that trigger a snapshot before the count is reached."""
    trailing_entries: int = 1_000
    """Entries kept in the log from before a snapshot, so that a follower a little behind needs no
    snapshot."""
    entry_max_bytes: int = 32 * 1024
    append_batch_bytes: int = 1024 * 1024
    """Payload of one append message, before framing."""
    inflight_entries: int = 8_192
    """Entries sent to a follower and not yet acknowledged, at most."""
    snapshot_chunk_bytes: int = 64 * 1024
    """The size of one chunk of a Raft snapshot.

    A chunk counts as a heartbeat, so it must cross the slowest link within the election timeout. The defaults need 2
    Mbit/s.
    """
    snapshot_window_chunks: int = 32
    """Snapshot chunks sent to a follower and not yet acknowledged, at most."""
    snapshot_stall_s: float = 0.5
    """The time without progress after which chunks in flight are considered lost and resent."""

    def __post_init__(self) -> None:
        if self.heartbeat_s <= 0:
            raise ValueError(f"heartbeat_s is {self.heartbeat_s}; it must be above 0")
        if self.election_min_s <= 3 * self.heartbeat_s:
            raise ValueError(
                f"election_min_s is {self.election_min_s}; it must exceed 3 * heartbeat_s "
                f"({3 * self.heartbeat_s:.3f}), or a late heartbeat starts an election"
            )
        if self.election_max_s <= self.election_min_s:
            raise ValueError("election_max_s must exceed election_min_s, or votes split forever")
        if self.check_quorum_s <= self.heartbeat_s:
            raise ValueError("check_quorum_s must exceed heartbeat_s")
        positive = (
            "pre_vote_retry_s",
            "link_loss_election_s",
            "compaction_entries",
            "compaction_bytes",
            "entry_max_bytes",
            "append_batch_bytes",
            "inflight_entries",
            "snapshot_chunk_bytes",
            "snapshot_window_chunks",
            "snapshot_stall_s",
        )
        for field in positive:
            if getattr(self, field) <= 0:
                raise ValueError(f"{field} must be above 0")
        if self.trailing_entries < 0:
            raise ValueError("trailing_entries must not be negative")


class RaftStatus(msgspec.Struct, frozen=True, kw_only=True):
    """A point-in-time view of one Raft node's role, log and health."""

    name: str
    role: Role = Role.FOLLOWER
    term: int = 0
    leader: str | None = None
    voters: tuple[str, ...] = ()
    commit_index: int = 0
    applied_index: int = 0
    last_index: int = 0
    log_entries: int = 0
    log_bytes: int = 0
    snapshot_index: int = 0
    snapshot_error: str = ""
    """Why the last snapshot failed, which lets the log grow; empty if it succeeded."""
    last_sync_ms: float = 0.0
    """Duration of the last group write + fdatasync."""
    proven: bool = False
    """Whether this voter counts toward quorums; at first False for a new or copied directory."""
    awaits: str = ""
    """The condition this voter is waiting for before it can vote; empty if there is none."""
    healthy: bool
    reason: str
    """The reason why the node is unhealthy; empty if it is healthy."""


class StateMachine(Protocol):
    """The state machine that Raft replicates. Its methods run in the event loop and must not block."""

    def apply(self, index: int, entry: bytes) -> None:
        """Apply one committed entry. An invalid command must yield a result, never an exception.

        The only exception is UnreadableEntry, raised before anything changes; the node then stops.
        """

    def snapshot(self) -> bytes:
        """Serialize the whole state to bytes that `restore` accepts on any node."""

    def restore(self, index: int, blob: bytes) -> None:
        """Replace the state with `blob`, taken after entry `index`. On error, the state is unchanged."""


@runtime_checkable
class BatchingMachine(Protocol):
    """A `StateMachine` that can apply consecutive entries faster if it sees them in advance."""

    def announce(self, entries: Sequence[tuple[int, bytes]]) -> None:
        """Receive the (index, entry) pairs that `apply` will get next, before anything else runs."""

    @property
    def is_within_batch(self) -> bool:
        """Whether the next entry must follow at once. If not, Raft may pause and call `announce(())`."""


@runtime_checkable
class CostlyMachine(Protocol):
    """A `StateMachine` that requests Raft snapshots, as entry count does not bound its replay time."""

    @property
    def wants_snapshot(self) -> bool:
        """Whether applying the entries since the last `snapshot` or `restore` again would take too long."""


@runtime_checkable
class LargeMachine(Protocol):
    """A `StateMachine` whose serialization could block the event loop beyond the election timeout."""

    def snapshot_later(self) -> Callable[[], bytes] | None:
        """Return a function that serializes the current state in another thread, or None if it is small."""


def check_voters(voters: tuple[str, ...]) -> None:
    """Raise ValueError unless `voters` is a valid voter set."""
    if not 1 <= len(voters) <= MAX_VOTERS:
        raise ValueError(f"{len(voters)} voters given; a cluster has 1 to {MAX_VOTERS}")
    if len(set(voters)) != len(voters):
        raise ValueError(f"voter names must differ: {', '.join(voters)}")
    for voter in voters:
        if not voter or len(voter.encode()) > MAX_NAME_BYTES:
            raise ValueError(f"voter name {voter!r} must have 1 to {MAX_NAME_BYTES} bytes")
