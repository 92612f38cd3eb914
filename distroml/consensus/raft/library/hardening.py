"""PySyncObj 0.3.17 made safe: one override per known hazard, and nothing else.

The library stays the Raft core: roles, terms, votes, commit rule, check-quorum. What it gets wrong is
replaced through its private names, so the exact source is pinned by hash and checked before use.
The overrides live here and in the parts this class is made of (`elections`, `follower`,
`leader`, `reconfiguration`). Each names the hazard it closes (S = safety, L = liveness, P = performance,
X = security):

====  ===========================================================================================
S1    a snapshot chunk moved the commit index over unverified entries → `on_snapshot_chunk`
S2    a restart between snapshot and trim dropped acknowledged entries → `directory.join`
S3-5  journal and term/vote file were neither atomic, checksummed nor synced → `wal`
S6    a delayed append truncated entries that match → `on_append`
S7    acknowledgements carried no term → `on_append_reply`
S8    votes were counted, not identified; unknown senders were accepted → `on_vote_granted`, `receive`
S9    snapshot streams had no identity, offset or hash → `snapshot`, `on_snapshot_chunk`
S10   an exception after apply applied the entry again → `_SyncObj__applyLogEntries`
S11   forwarded commands could acknowledge the wrong one → nothing is forwarded: leader-only `submit`
S12   "failed" commands may have happened → the state machine remembers results; proposers retry
S13   membership changes could overlap → `reconfiguration`; the library's own commands are refused
S14   a code version switch could replay entries → one kind of entry, our own bytes
S15   no linearizable read → `core`
S16   an only voter committed entries before they were on its disk → `_onTick`
L1    two rejections in flight overwrote each other forever → `on_append_reply`, probe mode
L2    a raising command blocked every node → `_SyncObj__applyLogEntries`
L3    back-off by one entry per heartbeat → `_conflict_hint`, and a probe at once
L4    no pre-vote, no leader stickiness, silent rejections → `_onTick`, `on_pre_vote`, `on_request_vote`
L5    lost forwards → see S11
L6    an unreadable dump left a log that starts nowhere → `directory.join` refuses to start
L7    compaction kept no trailing entries → `_SyncObj__tryLogCompaction`
P1    the send loop spun while a dump was written → `_SyncObj__sendAppendEntries`
P2    commands waited for a heartbeat → `_checkCommandsToApply` sends once per turn
P3    mmap journal: 32-bit offsets, SIGBUS on a full disk → `wal`
P4    fork for dumps → `_SyncObj__tryLogCompaction` takes plain bytes
P5    huge entries were cut wrongly → entries are capped, batches are whole entries
X1    pickle on wire, in log and in dumps → `messages`, `_SyncObj__doApplyCommand`
X2    anyone could change membership or pose as a node → `peers`, `receive`
====  ===========================================================================================

Also: a voter whose directory was emptied or rolled back has forgotten its votes and acknowledgements. It counts toward
no quorum until the log proves it, except in an election by all voters: see `voter_proofs` and `rollbacks`.
"""

from __future__ import annotations

import logging
import random
from collections.abc import Callable
from typing import Any, ClassVar, Final

from distroml.consensus.raft.library.adapter import (
    Journal,
    Outbox,
    Peer,
    adopt_library,
    ambient,
    syncobj,
)
from distroml.consensus.raft.library.elections import Elections
from distroml.consensus.raft.library.fields import LEADER
from distroml.consensus.raft.library.follower import Following
from distroml.consensus.raft.library.leader import Progress, Replication
from distroml.consensus.raft.library.learner_rounds import LearnerRounds
from distroml.consensus.raft.library.reconfiguration import Reconfiguration
from distroml.consensus.raft.log import LogImage
from distroml.consensus.raft.membership import FOUNDERS, Voter
from distroml.consensus.raft.messages import (
    NO_OP,
    REGULAR,
    Append,
    AppendReply,
    Message,
    PreVote,
    RequestVote,
    SnapshotChunk,
    SnapshotReply,
    TimeoutNow,
    VoteGranted,
    VoteReply,
)
from distroml.consensus.raft.snapshot import Draft, IncomingSnapshot, Snapshot
from distroml.consensus.raft.types import (
    BatchingMachine,
    CostlyMachine,
    LargeMachine,
    RaftSettings,
    StateMachine,
    UnreadableEntry,
    check_voters,
)
from distroml.consensus.raft.voter_proofs import NEW_COPY, is_copy, new_nonce, proof

logger = logging.getLogger(__name__)

APPLY_PER_TURN: Final = 1_024
"""The maximum number of entries applied per Raft loop iteration, so that a replay cannot block it."""
APPLY_FOR_S: Final = 0.04
"""The time limit for applying entries in one iteration of the Raft loop.

With thousands of jobs an entry takes milliseconds, and a leader with late heartbeats is replaced.
"""
_APPLY_AT_LEAST: Final = 8
_COMPACT_AT_LEAST: Final = 256
"""Minimum number of applied entries between snapshots, even if the log is over its byte limit."""


class HardenedRaft(Elections, Following, Reconfiguration, syncobj.SyncObj):  # type: ignore[misc]
    """A PySyncObj node, voter or learner, with all safety and liveness overrides applied.

    Input methods change state and fill `outbox`, and `turn` runs the library's tick. The caller must call `begin`
    before any input, perform `log.take_ops()` after the turn, and only then send the outbox.
    """

    def __init__(
        self,
        *,
        name: str,
        voters: tuple[str, ...],
        settings: RaftSettings,
        machine: StateMachine,
        image: LogImage,
        snapshot: Snapshot | None,
        rng: random.Random,
        now: float,
        clock: Callable[[], float] = lambda: 0.0,
        first_entry: Callable[[], bytes | None] = lambda: None,
        describe: Callable[[str], Voter] = Voter,
    ) -> None:
        adopt_library()
        check_voters(voters)
        self.name, self.voters, self.settings, self.machine = name, voters, settings, machine
        self.snapshot, self.rng = snapshot, rng
        self.given_voters, self.membership, self.newest_heard = voters, FOUNDERS, FOUNDERS
        self.claim_to_vote: set[str] = set()
        self._first_entry, self.describe = first_entry, describe
        self._batching = machine if isinstance(machine, BatchingMachine) else None
        self._clock = clock
        self._costly = machine if isinstance(machine, CostlyMachine) else None
        self._large = machine if isinstance(machine, LargeMachine) else None
        self.draft: Draft | None = None
        self.outbox: list[tuple[str, Message]] = []
        self.submissions: list[bytes] = []
        self.nodes = {voter: Peer(voter) for voter in sorted(voters)}
        self.learner = name not in voters
        if self.learner:
            self.nodes[name] = Peer(name)
        self.others = [self.nodes[voter] for voter in sorted(voters) if voter != name]
        self.learners: dict[str, Any] = {}
        self.progress: dict[Any, Progress] = {}
        self.send_needed = False
        self.appends: dict[tuple[int, int, int], Append] = {}
        self.rounds, self.enqueued_commit = LearnerRounds(), 0
        self.leader_pause_s = 0.0
        self.apply_failures = 0
        self.snapshot_failures = 0
        self.snapshot_error = ""
        self.refused = 0
        self.supporters: set[str] = set()
        self.pre_votes: dict[str, int] = {}
        self.votes_again: dict[str, int] = {}
        self.directories: dict[str, int] = {}
        self.held_at, self.held_is_new = float("-inf"), False
        self.started_at = now
        self.pre_vote_term: int | None = None
        self.pre_vote_rounds = 0
        self.pre_vote_at = float("-inf")
        self.heard_leader_at = float("-inf")
        self.incoming = IncomingSnapshot()
        self.begin(now)
        self.heartbeat_at = now  # the library reads every attribute while it constructs itself
        self.journal = Journal(image)
        conf = syncobj.SyncObjConf(
            autoTick=False,
            useFork=False,
            dynamicMembershipChange=False,
            commandsWaitLeader=False,
            journalFile=self.journal,
            raftMinTimeout=settings.election_min_s,
            raftMaxTimeout=settings.election_max_s,
            appendEntriesPeriod=settings.heartbeat_s,
            leaderFallbackTimeout=settings.check_quorum_s,
            connectionTimeout=settings.election_max_s,
            appendEntriesUseBatch=True,
        )
        super().__init__(self.nodes[name], self.others, conf, transport=Outbox(self.grant))
        if snapshot is not None:
            machine.restore(snapshot.index, snapshot.blob)
            self.applied_index = self.commit_index = snapshot.index
        self.follow_log()
        # An early pre-vote disturbs nobody, and a starting cluster has no reason to wait.
        self.election_deadline = now + (self.retry_s() if self.others else 0.0)
        self.compact_from = self.applied_index
        if not self.log.proven and self.log.nonce in (0, NEW_COPY):
            # The nonce becomes durable before this node sends anything.
            self.log.set_nonce(new_nonce(rng, copy=is_copy(self.log.nonce)))

    # ------------------------------------------------------------------ inputs

    def begin(self, now: float) -> None:
        """Bind the library's clock and random generator to this node for the inputs that follow."""
        self.now = ambient.now = now
        ambient.rng = self.rng

    def receive(self, peer: str, message: Message) -> None:
        # Hazards S8, X2: accept messages only from other voters, and only acknowledgements from
        # learners.
        handlers = self._HANDLERS
        if peer in self.learners and not self.may_lead(peer):
            handlers = self._HANDLERS_OF_LEARNERS
        elif self.learner and not (self.membership.voters or self.newest_heard.voters):
            # Only until the first membership change: after it, this node may be a voter in the sender's log.
            handlers = self._HANDLERS_ON_LEARNERS
        node = self.nodes.get(peer)
        handler = handlers.get(type(message))
        if node is None or peer == self.name or handler is None:
            self.refused += 1
            return
        handler(self, node, message)

    def set_link(self, peer: str, up: bool) -> None:
        if peer == self.name:
            return
        if peer not in self.voters:
            self._set_learner(peer, up)
            return
        node = self.nodes[peer]
        self.lost_contact(node)
        if up:
            self.connected.add(node)
            self.send_needed = True
            return
        self.connected.discard(node)
        if self.role != LEADER and node == self.leader_node:
            # A broken connection is a strong hint that the leader died. It only triggers an earlier
            # pre-vote, which others still refuse while they hear the leader.
            self.heard_leader_at = float("-inf")
            soon = self.now + self.rng.uniform(0, self.settings.link_loss_election_s)
            self.election_deadline = min(self.election_deadline, soon)

    def _set_learner(self, name: str, up: bool) -> None:
        """Add or remove a learner. It exists only while connected, so replication restarts with
        each connection."""
        if name in self.learners:
            self.forget_node(name)
        if up:
            node = self.learners[name] = self.add_node(name)
            self.connected.add(node)
            self.send_soon(node)

    def turn(self) -> None:
        self._onTick(0.0)

    # ------------------------------------------------------------------ library seams

    def _onTick(self, timeToWait: float = 0.0) -> None:  # noqa: N802, N803
        # Hazard L4: the library would start an election here, and a round of pre-votes takes its place.
        # Coming last also means that a new leader counts its own no-op only in the next turn, once it
        # is durable.
        if self.role == LEADER:
            # Hazard S16: the library assumes that the leader holds its whole log, including a proof or membership
            # appended in this turn. A sole voter is a majority, so its tick must wait for the write.
            if self.peers or self.log.last_index <= self.log.durable_index:
                pause_s = self.pause_s(is_learner=False)
                self.conf.leaderFallbackTimeout = self.settings.check_quorum_s + pause_s
                super()._onTick(timeToWait)
            return
        # With campaigning removed, this is all that the library's tick does on a non-leader.
        self._SyncObj__applyLogEntries()
        self._checkCommandsToApply()
        self._SyncObj__tryLogCompaction()
        if self.election_deadline <= self.now:
            self.election_deadline = self.now + self.retry_s()
            self.seek_election()

    def _checkCommandsToApply(self) -> None:  # noqa: N802
        # Hazards P2, S11, L5: entries are accepted on the leader only, and sent once per turn.
        submissions, self.submissions = self.submissions, []
        if self.role != LEADER:
            return
        for command in submissions:
            self.log.append(REGULAR + command, self.log.last_index + 1, self.term)
        if submissions or self.send_needed or self.commit_unsent():
            self._SyncObj__sendAppendEntries()

    def _SyncObj__onBecomeLeader(self) -> None:  # noqa: N802
        self.reset_progress()
        if self.is_unanimous(self.votes_again) or not self.log.proven:
            self._prove_electors()
        self.incoming.discard()
        self.heartbeat_at = self.now
        for node in self.learners.values():
            self.next_index[node], self.match_index[node] = self.log.last_index + 1, 0
        super()._SyncObj__onBecomeLeader()
        self.journal.no_op = NO_OP
        # Not only the founder, which may have been deposed before a majority had the entry.
        if not self.log.has_had_commands and (entry := self._first_entry()) is not None:
            self.submissions.insert(0, entry)

    def _prove_electors(self) -> None:
        """Record in the leader's first entry that all voters of a unanimous election count toward quorums.

        Only voters with a new or copied data directory need this (see `voter_proofs`).
        """
        unproven = {name: nonce for name, nonce in self.votes_again.items() if nonce}
        if unproven:
            self.journal.no_op = proof(unproven)
        self.log.set_proven()
        copies = sorted(name for name, nonce in unproven.items() if is_copy(nonce))
        if 2 * len(copies) > len(self.voters):
            logger.warning(
                "the data directories of %s are copies; the cluster resumes from the newest log, which ends at entry %d. "
                "Whatever was written after the last of them was copied is lost",
                ", ".join(copies), self.log.last_index,
            )  # fmt: skip

    def _SyncObj__applyLogEntries(self) -> bool:  # noqa: N802
        # Hazards S10, L2: the index advances whatever apply does, so an entry that raises is a
        # no-op on every node. A node-specific failure, such as running out of memory, stops this
        # node instead.
        if self.commit_index == self.applied_index:
            return False
        end = min(self.commit_index, self.applied_index + APPLY_PER_TURN)
        offset = self.log.anchor_index
        due = range(self.applied_index + 1, end + 1)
        entries = [self.log.entries[index - offset] for index in due]  # a slice would hide a gap
        if self._batching is not None and len(entries) > 1:
            coming = [
                (index, command[1:]) for command, index, _ in entries if command[:1] == REGULAR
            ]
            self._batching.announce(coming)
        for count, (command, index, _) in enumerate(entries, 1):
            self.applied_index = index
            self._SyncObj__doApplyCommand(command)
            if count % _APPLY_AT_LEAST == 0 and self._stops_applying():
                break
        return False

    def _stops_applying(self) -> bool:
        machine = self._batching
        if self._clock() < self.now + APPLY_FOR_S or (machine and machine.is_within_batch):
            return False
        if machine is not None:
            machine.announce(())
        return True

    def _SyncObj__doApplyCommand(self, command: bytes) -> None:  # noqa: N802
        # Hazards X1, S13, S14: our own bytes, never unpickled; no membership or version commands.
        if command[:1] != REGULAR:
            return
        try:
            self.machine.apply(self.applied_index, command[1:])
        except (MemoryError, RecursionError, UnreadableEntry):
            raise
        except Exception:
            self.apply_failures += 1
            logger.exception(
                "entry %d raised an exception in apply and is treated as a no-op",
                self.applied_index,
            )

    def _SyncObj__tryLogCompaction(self) -> None:  # noqa: N802
        # Hazards L7, P4: plain bytes in process, and a window of entries stays for slow followers.
        if self.draft is not None:
            return
        since = self.applied_index - self.compact_from
        full = self.log.payload_bytes >= self.settings.compaction_bytes
        if since >= self.settings.compaction_entries or (full and since >= _COMPACT_AT_LEAST):
            self.compact(may_defer=True)
        elif self._costly is not None and self._costly.wants_snapshot:
            # This snapshot only shortens a restart, so retain the entries for lagging followers.
            self.compact(keep=self.settings.compaction_entries, may_defer=True)

    def compact(self, keep: int = 0, *, may_defer: bool = False) -> None:
        """Take a Raft snapshot of the applied state and trim the log, retaining at least `keep` entries.

        With `may_defer`, a large state is only captured in `draft`; the driver must finish it and call `end_draft`. If
        the snapshot fails, the log keeps growing until the next attempt, one compaction interval later.
        """
        index = self.compact_from = self.applied_index
        term = self.log.term_at(index)
        assert term is not None, "the last applied entry is in the log or is its anchor"
        try:
            later = self._large.snapshot_later() if may_defer and self._large else None
            founders, membership = list(self.given_voters), self.membership_at(self.applied_index)
            draft = Draft(index, term, founders, membership, later or self.machine.snapshot, keep)
            if later is not None:
                self.draft = draft
                return
            snapshot = draft.finish()
        except Exception as error:
            self._fail_snapshot(index, error)
            return
        self._trim_behind(snapshot, keep)

    def end_draft(self, result: Snapshot | Exception) -> None:
        """Adopt a deferred Raft snapshot or record its failure.

        The result is discarded if a newer snapshot has arrived from the leader in the meantime.
        """
        draft, self.draft = self.draft, None
        assert draft is not None, "each draft ends once"
        if isinstance(result, Exception):
            self._fail_snapshot(draft.index, result)
        elif self.snapshot is None or self.snapshot.index < result.index:
            self._trim_behind(result, draft.keep)

    def _fail_snapshot(self, index: int, error: Exception) -> None:
        self.snapshot_failures += 1
        self.snapshot_error = f"no snapshot at entry {index}: {error}"
        logger.error("no snapshot could be taken at entry %d", index, exc_info=error)

    def _trim_behind(self, snapshot: Snapshot, keep: int) -> None:
        self.snapshot, self.snapshot_error = snapshot, ""
        is_full = self.log.payload_bytes >= self.settings.compaction_bytes
        anchor = min(self._trim_to(), self.applied_index - (0 if is_full else keep), snapshot.index)
        self.log.compact(snapshot, max(self.log.anchor_index, anchor))

    def _trim_to(self) -> int:
        """Return the last index that followers no longer need, or the applied index if the log is full."""
        if self.log.payload_bytes >= self.settings.compaction_bytes:
            return self.applied_index
        trailing = self.applied_index - self.settings.trailing_entries
        under_way = self.needed_after()
        return trailing if under_way is None else min(trailing, under_way)

    _HANDLERS: ClassVar[dict[type, Callable[..., None]]] = {
        PreVote: Elections.on_pre_vote,
        VoteReply: Elections.on_vote_reply,
        RequestVote: Elections.on_request_vote,
        VoteGranted: Elections.on_vote_granted,
        Append: Following.on_append,
        AppendReply: Replication.on_append_reply,
        SnapshotChunk: Following.on_snapshot_chunk,
        SnapshotReply: Replication.on_snapshot_reply,
        TimeoutNow: Elections.on_timeout_now,
    }
    _HANDLERS_OF_LEARNERS: ClassVar[dict[type, Callable[..., None]]] = {
        AppendReply: Replication.on_append_reply,
        SnapshotReply: Replication.on_snapshot_reply,
    }
    _HANDLERS_ON_LEARNERS: ClassVar[dict[type, Callable[..., None]]] = {
        Append: Following.on_append,
        SnapshotChunk: Following.on_snapshot_chunk,
    }
