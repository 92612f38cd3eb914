"""The follower's side of replication: appends, snapshots, and what is acknowledged.

Replaces the library's handling of `append_entries`. Nothing is acknowledged or committed unless the
current message has verified it against the leader's log.
"""

from __future__ import annotations

import logging
from typing import Any

from distroml.consensus.raft.library.fields import FOLLOWER, LEADER
from distroml.consensus.raft.messages import Append, AppendReply, SnapshotChunk, SnapshotReply
from distroml.consensus.raft.rollbacks import Rollbacks
from distroml.consensus.raft.snapshot import IncomingSnapshot, Snapshot
from distroml.consensus.raft.types import SafetyViolation
from distroml.consensus.raft.voter_proofs import nonces_in

logger = logging.getLogger(__name__)


class Following(Rollbacks):
    """The follower logic of log replication; a mixin of `hardening.HardenedRaft`."""

    heard_leader_at: float
    leader_pause_s: float
    pre_vote_term: int | None
    incoming: IncomingSnapshot
    compact_from: int
    """Applied index when a snapshot was last taken, received or attempted."""

    def _follow(self, node: Any, term: int) -> None:
        """Follow ``node``, the legitimate leader of ``term``."""
        if term > self.term:
            self.adopt_term(term, None)
        elif self.role == LEADER:
            raise SafetyViolation(f"{node.id} and this node both lead term {term}")
        self.set_role(FOLLOWER)
        self.leader_node = node
        self.pre_vote_term = None
        self.heard_leader_at = self.now
        self.election_deadline = self.now + self.election_timeout_s() + self.leader_pause_s

    def reply_to_heartbeat(self, node: Any, message: Append) -> AppendReply | None:
        """Handle an append that carries nothing new and return the reply; return None for any other."""
        log = self.log
        nothing_new = (
            not message.entries
            and message.term == self.term
            and node is self.leader_node
            and self.role == FOLLOWER
            and min(message.commit_index, message.prev_index) <= self.commit_index
            and (log.proven or self.learner)
            and message.held is None
            and message.prev_index >= log.anchor_index
            and log.term_at(message.prev_index) == message.prev_term
        )
        if not nothing_new:
            return None
        self.leader_pause_s = message.pause_ms / 1000
        self._follow(node, message.term)
        return AppendReply(message.term, True, message.prev_index + 1, self.unproven)

    def on_append(self, node: Any, message: Append) -> None:
        # Hazard S6: the library truncates after the previous entry even if the new entries match,
        # and commits up to its own log end. Here only a real conflict truncates, and nothing beyond
        # the last entry that this message verified is acknowledged or committed (Raft, 5.3).
        if message.term < self.term:
            self._answer(node, False, self.log.last_index + 1)
            return
        if message.held:
            self.check_held(node, message.held.get(self.name, 0))
        self.leader_pause_s = message.pause_ms / 1000
        self._follow(node, message.term)
        self.check_agreement(node, message)
        log, anchor, special = self.log, self.log.anchor_index, self.log.special
        entries = message.entries
        verified = message.prev_index
        if verified < anchor:
            # Everything up to the anchor is committed, so it matches the leader's log.
            entries = entries[anchor - verified :]
            verified = anchor
        elif log.term_at(verified) != message.prev_term:
            self._answer(node, False, self._conflict_hint(verified))
            return
        for command, index, term in entries:
            known = log.term_at(index)
            if known is not None and known != term:
                log.truncate_from(index)
                known = None
            if known is None:
                log.append(command, index, term)
            verified = index
        self.commit_index = max(self.commit_index, min(message.commit_index, verified))
        if log.special is not special:
            self.follow_log()
        if self.unproven and self._shown_proven(message):
            log.set_proven()
        if message.held:
            self.keep_held(message.held)
        self._answer(node, True, verified + 1)

    def _answer(self, node: Any, accepted: bool, next_index: int) -> None:
        self.emit(node, AppendReply(self.term, accepted, next_index, self.unproven))

    def _shown_proven(self, message: Append) -> bool:
        """Return whether a leader's log entry confirms that this data directory has lost nothing.

        See `voter_proofs`.
        """
        log, commit = self.log, message.commit_index
        for command, index, term in log.special:
            if nonces_in(command).get(self.name) != log.nonce:
                continue
            if log.term_at(index - 1) != term:
                return True  # a leader's first entry
            # If the term matches, this leader sent that entry and verified all before it.
            if index <= commit and log.term_at(commit) == message.term:
                return True
        return False

    def _conflict_hint(self, previous: int) -> int:
        """Return the index from which the leader should retry after a log mismatch.

        This skips the whole conflicting term instead of one entry per round trip (hazard L3).
        """
        log = self.log
        if previous > log.last_index:
            return log.last_index + 1
        term, first = log.term_at(previous), previous
        lowest = max(log.anchor_index, self.commit_index) + 1
        while first > lowest and log.term_at(first - 1) == term:
            first -= 1
        return first

    def on_snapshot_chunk(self, node: Any, chunk: SnapshotChunk) -> None:
        # Hazards S1, S9: a chunk never moves the commit index; only a complete, verified snapshot that is
        # ahead of us replaces state, and only then is it acknowledged.
        if chunk.term < self.term:
            self._answer(node, False, self.log.last_index + 1)
            return
        self._follow(node, chunk.term)
        self.check_agreement(node, Append(chunk.term, chunk.index, chunk.snapshot_term, 0, []))
        if chunk.index <= self.commit_index:
            self.incoming.discard()
            self._answer(node, True, self.commit_index + 1)
            return
        snapshot = self.incoming.receive(chunk, list(self.given_voters))
        if snapshot is None or not self._install(snapshot):
            offset = self.incoming.next_offset
            reply = SnapshotReply(self.term, chunk.index, chunk.sha256, offset, self.unproven)
            self.emit(node, reply)
            return
        self._answer(node, True, snapshot.index + 1)

    def _install(self, snapshot: Snapshot) -> bool:
        try:
            self.machine.restore(snapshot.index, snapshot.blob)
        except Exception:
            self.refused += 1
            logger.exception("snapshot %d does not fit this state machine", snapshot.index)
            return False
        self.snapshot = snapshot
        if self.log.term_at(snapshot.index) == snapshot.term:
            self.log.compact(snapshot, snapshot.index)
        else:
            self.log.reset_to(snapshot)
        self.applied_index = self.commit_index = self.compact_from = snapshot.index
        self.follow_log()
        return True
