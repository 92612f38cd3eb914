"""Typed accessors for PySyncObj's private state and methods.

PySyncObj stores its state in name-mangled attributes, which the overrides access only through this module. The hash
check in `adapter.check_library` guarantees that they exist and have the expected meaning.
"""

from __future__ import annotations

import operator
import random
from typing import Any, cast

from distroml.consensus.raft.log import FIRST_INDEX, RaftLog
from distroml.consensus.raft.membership import Membership
from distroml.consensus.raft.messages import Message, VoteGranted
from distroml.consensus.raft.snapshot import Snapshot
from distroml.consensus.raft.types import RaftSettings, StateMachine
from distroml.consensus.raft.voter_proofs import nonces_in

FOLLOWER, CANDIDATE, LEADER = 0, 1, 2
"""The library's role numbers (`_RAFT_STATE`)."""


def _field(name: str) -> Any:
    mangled = f"_SyncObj__{name}"

    def write(self: Any, value: Any) -> None:
        setattr(self, mangled, value)

    # Read about fifty times per turn; attrgetter avoids a Python call each time.
    return property(operator.attrgetter(mangled), write)


class LibraryFields:
    """State that the library's code and our overrides share. Peers are the library's Node objects."""

    log: RaftLog = _field("raftLog")
    role: int = _field("raftState")
    term: int = _field("raftCurrentTerm")
    voted_for: str | None = _field("votedForNodeId")
    votes: int = _field("votesCount")
    leader_node: Any = _field("raftLeader")
    election_deadline: float = _field("raftElectionDeadline")
    commit_index: int = _field("raftCommitIndex")
    applied_index: int = _field("raftLastApplied")
    next_index: dict[Any, int] = _field("raftNextIndex")
    match_index: dict[Any, int] = _field("raftMatchIndex")
    last_response_at: dict[Any, float] = _field("lastResponseTime")
    heartbeat_at: float = _field("newAppendEntriesTime")
    noop_index: int | None = _field("noopIDx")
    peers: set[Any] = _field("otherNodes")
    connected: set[Any] = _field("connectedNodes")

    # Our own fields, shared by the parts that `hardening.HardenedRaft` is made of.
    name: str
    voters: tuple[str, ...]
    given_voters: tuple[str, ...]
    """The voters named by the node's flags. They apply until the log contains a membership."""
    membership: Membership
    """The newest membership in the local log."""
    newest_heard: Membership
    """The newest membership that any peer has reported."""
    settings: RaftSettings
    machine: StateMachine
    rng: random.Random
    now: float
    """Monotonic seconds, read once per turn."""
    snapshot: Snapshot | None
    """The newest Raft snapshot. It is durable, or will be by the end of this turn."""
    learner: bool
    """Whether this node follows the log without voting."""
    nodes: dict[str, Any]
    """This node, the voters, and the learners that are connected."""
    others: list[Any]
    """The other voters in name order, so that a run can be repeated exactly."""
    learners: dict[str, Any]
    """Connected learners. They are in none of the library's sets that elect or commit."""
    outbox: list[tuple[str, Message]]
    refused: int
    """The number of messages rejected as invalid or as coming from an unknown node."""

    def grant(self, node: Any, term: int) -> None:
        self.emit(node, VoteGranted(term, self.unproven))

    def emit(self, node: Any, message: Message) -> None:
        """Queue a message for `node`, to be sent at the end of this iteration of the Raft loop."""
        self.outbox.append((node.id, message))

    @property
    def unproven(self) -> int:
        """The data directory nonce that marks this node's replies while it may have lost data, or 0."""
        return 0 if self.log.proven else self.log.nonce

    def is_outdated(self) -> bool:
        """Return whether a peer's log has a newer membership than the local log."""
        return self.newest_heard.is_newer_than(self.membership)

    def founder_nonce(self, name: str) -> int:
        """Return a voter's nonce from the cluster's founding entry, or 0 if that is not in the log.

        That is the very first entry, since the founding leader's log was empty. All other proofs
        come after a leader's own no-op.
        """
        entries = self.log.entries
        if len(entries) == 1 or entries[0][1] != FIRST_INDEX:
            return 0
        return nonces_in(entries[1][0]).get(name, 0)

    def followers_in_order(self) -> list[Any]:
        """Return the nodes that the leader replicates to: voters in name order, then learners."""
        return [*self.others, *self.learners.values()] if self.learners else self.others

    def adopt_term(self, term: int, vote: str | None) -> None:
        """Set the current term and vote. Both become durable before any queued message is sent."""
        cast(Any, self)._SyncObj__setCurrentTerm(term, vote)

    def set_role(self, role: int) -> None:
        cast(Any, self)._SyncObj__setState(role)

    def become_leader(self) -> None:
        cast(Any, self)._SyncObj__onBecomeLeader()

    def election_timeout_s(self) -> float:
        return float(cast(Any, self)._SyncObj__generateRaftTimeout())

    def receive_in_library(self, node: Any, message: dict[str, Any]) -> None:
        """Pass a message in the library's format to the library's handler."""
        cast(Any, self)._SyncObj__onMessageReceived(node, message)

    def step_down(self, term: int) -> None:
        """Become a follower, adopting `term` without a vote if it is higher (Raft, section 5.1)."""
        raise NotImplementedError

    def membership_at(self, index: int) -> Membership:
        """Return the membership in effect at `index`, which must not precede the Raft snapshot."""
        raise NotImplementedError

    def follow_log(self) -> None:
        """Update the voters and learners to match the newest membership in the log."""
        raise NotImplementedError
