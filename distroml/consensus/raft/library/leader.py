"""The leader's side of replication: what each follower is sent, and what its replies mean.

Replaces the library's `__sendAppendEntries` and its handling of `next_node_idx`. A follower is in
one of three modes, as in etcd's design: *probe* (its log end is unknown: one message at a time),
*stream* (pipelined entries) and *snapshot* (it needs entries that the log no longer holds).
"""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from distroml.consensus.raft.library.fields import LEADER
from distroml.consensus.raft.library.learner_rounds import (
    LearnerRounds,
    busy_s,
    heartbeat_pause_s,
)
from distroml.consensus.raft.log import FIRST_INDEX
from distroml.consensus.raft.messages import (
    Append,
    AppendReply,
    Message,
    SnapshotChunk,
    SnapshotReply,
)
from distroml.consensus.raft.rollbacks import HELD_PAUSE_S, Rollbacks
from distroml.consensus.raft.snapshot import OutgoingSnapshot
from distroml.consensus.raft.types import FEW_LEARNERS
from distroml.consensus.raft.voter_proofs import PROOF_PAUSE_S, nonces_in, proof

_MESSAGES_PER_ROUND = 8
"""The maximum number of append messages sent to one follower per iteration of the Raft loop."""
_FOLLOWING_S = 10.0
"""The time without a reply after which a learner no longer holds back log compaction."""


class Progress:
    """The leader's replication state for one follower, beyond the library's next and match index."""

    __slots__ = (
        "match",
        "probe_in_flight",
        "probing",
        "proof_at",
        "proof_index",
        "sent_commit",
        "transfer",
        "unproven",
        "wants_vote",
    )

    def __init__(self) -> None:
        self.match = 0
        """The highest index known to match the follower's log.

        The library's own match index, which determines commits, stays 0 while the follower is unproven.
        """
        self.probing = True
        self.probe_in_flight = False
        self.sent_commit = 0
        self.transfer: OutgoingSnapshot | None = None
        self.unproven = 0
        """The last nonce that the voter sent if its directory is unproven, else 0."""
        self.proof_index = 0
        """Index of the newest proof of that nonce; 0 if there is none."""
        self.proof_at = float("-inf")
        self.wants_vote = False
        """Whether this learner is about to be promoted and therefore needs a proof."""

    def lose_contact(self, now: float) -> None:
        self.match = 0
        self.probing = True
        self.probe_in_flight = False
        self.sent_commit = 0
        if self.transfer is not None:
            self.transfer.rewind(now)


class Replication(Rollbacks):
    """The leader logic of log replication; a mixin of `hardening.HardenedRaft`."""

    progress: dict[Any, Progress]
    send_needed: bool
    appends: dict[tuple[int, int, int], Append]
    """A cache of `Append` messages by (first index, limit, pause), so that followers share one encoding."""
    held_at: float
    """The time at which this leader last refreshed the `held` table (see `rollbacks`)."""
    held_is_new: bool
    """Whether the `held` table has changed, so that this round's appends must carry it."""
    rounds: LearnerRounds
    enqueued_commit: int
    """The commit index for which all learners were last put into `rounds`."""

    def reset_progress(self) -> None:
        self.progress = {node: Progress() for node in self.followers_in_order()}

    @property
    def has_many_learners(self) -> bool:
        return len(self.learners) > FEW_LEARNERS

    def pause_s(self, *, is_learner: bool) -> float:
        """Return the extra time that a node may go without a message.

        A learner's heartbeats are that rare. Voters allow less, for the leader's other work, which holds up its event loop.
        """
        pause_s = heartbeat_pause_s if is_learner else busy_s
        return pause_s(len(self.learners)) if self.has_many_learners else 0.0

    def send_soon(self, node: Any) -> None:
        self.send_needed = True
        if self.has_many_learners and node.id in self.learners:
            self.rounds.enqueue((node.id,))

    def commit_unsent(self) -> bool:
        commit, connected = self.commit_index, self.connected
        if self.has_many_learners:
            return self.enqueued_commit < commit
        for node, progress in self.progress.items():
            if progress.sent_commit < commit and not progress.probing and node in connected:
                return True
        return False

    def lost_contact(self, node: Any) -> None:
        """Reset a follower to probe mode, because messages in flight to it may be lost.

        Its match index is discarded too: it may return with an empty directory, and `next_index` never falls below the
        match index. Underestimating a follower's log is always safe.
        """
        if node in self.progress:
            self.progress[node].lose_contact(self.now)
            self.match_index[node] = 0

    # Hazards P1, P5, L3, S9. The library loops over a clock here, spins while a dump is being
    # written (P1), compares pickled with unpickled lengths (P5), sends snapshots without any name or
    # offset (S9), and waits for the next heartbeat after a rejection (L3).
    def _SyncObj__sendAppendEntries(self) -> None:  # noqa: N802
        due = self.now >= self.heartbeat_at
        if due:
            self.heartbeat_at = self.now + self.settings.heartbeat_s
        self.send_needed = False
        self.appends.clear()
        self.held_is_new = due and self.now >= self.held_at + HELD_PAUSE_S and self._renew_held()
        is_changing = self.membership.index > self.commit_index  # see `reconfiguration`
        in_rounds = self.has_many_learners
        for node in self.others if is_changing or in_rounds else self.followers_in_order():
            if node in self.connected:
                self._send_to(node, due)
        if in_rounds and self.enqueued_commit != self.commit_index:
            self.enqueued_commit = self.commit_index
            self.rounds.enqueue(self.learners)
        if in_rounds and not is_changing:
            self._send_round(due)

    def _send_round(self, due: bool) -> None:
        rounds, learners = self.rounds, self.learners
        rounds.begin_turn(self.now, len(learners))
        sizes: dict[int, int] = {}
        while (name := rounds.next()) is not None:
            if name in learners:
                before = len(self.outbox)
                self._send_to(learners[name], due=False)
                for _, message in self.outbox[before:]:
                    if id(message) not in sizes:
                        sizes[id(message)] = _payload_bytes(message)
                    rounds.spend(sizes[id(message)])
        for name in rounds.due_heartbeats(learners, self.settings.heartbeat_s) if due else ():
            self._send_heartbeat(learners[name])
        self.send_needed |= rounds.wants_turn

    def _send_heartbeat(self, node: Any) -> None:
        """Send a learner a heartbeat, and queue it for replication if it is missing entries.

        The heartbeat carries no entries, because those are subject to the send budget.
        """
        progress = self.progress[node]
        if self.next_index[node] > self.log.anchor_index:
            self._send_append(node, progress, limit_entries=0)
        elif progress.transfer is not None:
            self.emit(node, progress.transfer.keepalive(self.term))
        if self.next_index[node] <= self.log.last_index:
            self.rounds.enqueue((node.id,))

    def _renew_held(self) -> bool:
        self.held_at = self.now
        matches = {node.id: self.progress[node].match for node in self.others}
        return bool(matches) and self.keep_held(matches)

    def _send_to(self, node: Any, due: bool) -> None:
        progress = self.progress[node]
        if self.next_index[node] <= self.log.anchor_index:
            self._send_snapshot(node, progress, due)
        elif progress.probing:
            if due or not progress.probe_in_flight:
                progress.probe_in_flight = True
                self._send_append(node, progress)
        else:
            self._stream(node, progress, due)

    def _stream(self, node: Any, progress: Progress, due: bool) -> None:
        sent = 0
        while sent < _MESSAGES_PER_ROUND and self.next_index[node] <= self.log.last_index:
            in_flight = self.next_index[node] - 1 - progress.match
            if in_flight >= self.settings.inflight_entries:
                break
            self.next_index[node] = self._send_append(node, progress)
            sent += 1
        if self.next_index[node] <= self.log.last_index and sent == _MESSAGES_PER_ROUND:
            self.send_soon(node)
        if sent == 0 and (due or progress.sent_commit < self.commit_index):
            self._send_append(node, progress, limit_entries=0)

    def _send_append(self, node: Any, progress: Progress, limit_entries: int | None = None) -> int:
        """Send entries starting at `next_index`, and return the index after the last one sent."""
        settings, first = self.settings, self.next_index[node]
        limit = settings.inflight_entries if limit_entries is None else limit_entries
        pause_ms = round(1000 * self.pause_s(is_learner=node.id in self.learners))
        append = self.appends.get((first, limit, pause_ms))
        if append is None:
            entries = self.log.slice(first, settings.append_batch_bytes, limit) if limit else []
            previous_term = self.log.term_at(first - 1)
            assert previous_term is not None, "next_index is above the anchor"
            append = Append(
                self.term, first - 1, previous_term, self.commit_index, entries, pause_ms=pause_ms
            )
            self.appends[first, limit, pause_ms] = append
        progress.sent_commit = self.commit_index
        if (self.held_is_new or progress.probing) and node in self.peers and self.log.held:
            append = replace(append, held=self.log.held)
        self.emit(node, append)
        return first + len(append.entries)

    def _send_snapshot(self, node: Any, progress: Progress, due: bool) -> None:
        assert self.snapshot is not None, "a log that starts late has a snapshot"
        transfer = progress.transfer
        if transfer is None or transfer.snapshot.index < self.log.anchor_index:
            transfer = progress.transfer = OutgoingSnapshot(
                self.snapshot,
                self.settings.snapshot_chunk_bytes,
                self.settings.snapshot_window_chunks,
                self.now,
            )
        transfer.rewind_if_stalled(self.now, self.settings.snapshot_stall_s)
        sent = False
        while (chunk := transfer.next_chunk(self.term)) is not None:
            self.emit(node, chunk)
            sent = True
        if due and not sent:
            self.emit(node, transfer.keepalive(self.term))

    def needed_after(self) -> int | None:
        """Return the index after which followers still need the log, or None if there is no constraint.

        This covers Raft snapshots in transit and learners waiting for their round. Without it, a leader that compacts
        faster than a snapshot arrives would restart the transfer forever, and a burst of entries would force a snapshot
        on every learner.
        """
        if self.role != LEADER:
            return None
        transfers = [p.transfer for p in self.progress.values() if p.transfer is not None]
        needed = [
            transfer.snapshot.index for transfer in transfers if transfer.progressing(self.now)
        ]
        for node in self.learners.values() if self.has_many_learners else ():
            match = self.progress[node].match
            follows = self.now - self.last_response_at.get(node, 0.0) < _FOLLOWING_S
            if follows and match >= self.log.anchor_index:
                needed.append(match)
        return min(needed, default=None)

    def accept_heartbeat_reply(self, node: Any, reply: AppendReply) -> bool:
        """Return whether a reply only shows that `node` is alive, and if so record the time."""
        nothing_new = (
            reply.accepted
            and reply.term == self.term
            and self.role == LEADER
            and not self.progress[node].probing
            and reply.unproven == self.progress[node].unproven
            and not (reply.unproven and self._needs_proof(node))
            and reply.next_index - 1 <= self.progress[node].match
            and self.next_index[node] > self.log.last_index
        )
        if nothing_new:
            self.last_response_at[node] = self.now
        return nothing_new

    def _needs_proof(self, node: Any) -> bool:
        return node in self.peers or self.progress[node].wants_vote

    def _answers_this_term(self, node: Any, reply: AppendReply | SnapshotReply) -> bool:
        # Hazard S7: an acknowledgement counts only in the term it was given in (Raft, section 5.3).
        term = reply.term
        if term > self.term:
            self.step_down(term)
            return False
        if term != self.term or self.role != LEADER:
            return False
        self._note_directory(node, reply.unproven)
        # An unproven voter does not count toward the leader's quorum.
        if not self.progress[node].unproven or node not in self.peers:
            self.last_response_at[node] = self.now
        return True

    def _note_directory(self, node: Any, nonce: int) -> None:
        progress = self.progress[node]
        if nonce == progress.unproven:
            return
        # The directory has changed or has just been proven: only acknowledgements from now on
        # count.
        progress.unproven = nonce
        progress.match = self.match_index[node] = 0
        proofs = (
            at for command, at, _ in self.log.special if nonces_in(command).get(node.id) == nonce
        )
        progress.proof_index = max(proofs, default=0)

    def _prove(self, node: Any) -> None:
        """Append an entry that lets a voter with a new or copied data directory count toward quorums.

        See `voter_proofs`. A second such entry is appended only if the voter passed the first without seeing it
        committed, for example because it arrived inside a Raft snapshot.
        """
        progress = self.progress[node]
        seen = min(progress.match, self.commit_index) >= progress.proof_index
        is_due = self._needs_proof(node) and self.now >= progress.proof_at + PROOF_PAUSE_S
        if progress.unproven and seen and is_due:
            progress.proof_index = self.log.last_index + 1
            progress.proof_at = self.now
            self.log.append(proof({node.id: progress.unproven}), progress.proof_index, self.term)
            self.send_needed = True

    def on_append_reply(self, node: Any, reply: AppendReply) -> None:
        if not self._answers_this_term(node, reply):
            return
        progress = self.progress[node]
        self._prove(node)
        if not reply.accepted:
            # Hazards L1, L3: the hint only ever lowers next_index, never below what is known to
            # match, and the follower is probed at once instead of at the next heartbeat.
            hinted = min(reply.next_index, self.next_index[node])
            self.next_index[node] = max(hinted, progress.match + 1, FIRST_INDEX + 1)
            progress.probing, progress.probe_in_flight = True, False
            self.send_soon(node)
            return
        if reply.next_index > self.log.last_index + 1:
            return  # hazard S7: ignore replies about entries beyond our log
        progress.match = max(progress.match, reply.next_index - 1)
        # A voter that may have forgotten its acknowledgements does not count (`voter_proofs`).
        self.match_index[node] = 0 if progress.unproven else progress.match
        self.next_index[node] = max(self.next_index[node], progress.match + 1)
        if progress.probing or self.next_index[node] <= self.log.last_index:
            self.send_soon(node)
        progress.probing = False
        if self.next_index[node] > self.log.anchor_index:
            progress.transfer = None

    def on_snapshot_reply(self, node: Any, reply: SnapshotReply) -> None:
        if not self._answers_this_term(node, reply):
            return
        self._prove(node)
        transfer = self.progress[node].transfer
        if transfer is not None and reply.sha256 == transfer.snapshot.sha256:
            transfer.acknowledged(reply.next_offset, self.now)
            self.send_soon(node)


def _payload_bytes(message: Message) -> int:
    if isinstance(message, Append):
        return sum(len(command) for command, _, _ in message.entries)
    return len(message.data) if isinstance(message, SnapshotChunk) else 0
