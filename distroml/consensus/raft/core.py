"""A Raft node without I/O, which turns inputs into a `Turn` of effects.

In each *turn*, the caller provides inputs (`receive`, `set_link`, `submit`, `request_read`, `transfer`) and calls
`finish_turn`. It then sends `Turn.early`, performs `Turn.disk` in order, and sends `Turn.messages`. No input is allowed
between `finish_turn` and the end of the disk operations. `driver` does this with sockets and a sync thread, and the
simulator with a virtual clock, network and disks.

This module adds linearizable reads (ReadIndex), leadership transfer and voter change requests to the library.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import Final

import msgspec

from distroml.consensus.raft.library.fields import CANDIDATE, FOLLOWER, LEADER
from distroml.consensus.raft.library.hardening import HardenedRaft
from distroml.consensus.raft.log import AppendRecords, DiskOp, EntryRecord
from distroml.consensus.raft.membership import MEMBERS, Voter
from distroml.consensus.raft.messages import (
    Append,
    AppendReply,
    ChangeRefused,
    ChangeRequest,
    Message,
    ReadEcho,
    ReadProbe,
    ReadReply,
    ReadRequest,
    TimeoutNow,
    TransferRequest,
)
from distroml.consensus.raft.storage.directory import Recovered
from distroml.consensus.raft.types import (
    EntryTooLarge,
    NotLeader,
    RaftSettings,
    Role,
    StateMachine,
)

MAX_READS: Final = 4_096
"""The maximum number of unconfirmed reads on one node, including those from its followers."""
TRANSFER_LIMIT_S: Final = 2.0
"""The timeout of a leadership transfer, during which no entries are accepted."""
_HANDLED_HERE: Final = (
    ReadProbe,
    ReadEcho,
    ReadRequest,
    ReadReply,
    TransferRequest,
    ChangeRequest,
    ChangeRefused,
)
"""The message types that `RaftCore` handles without the library."""
_ROLES: Final = {FOLLOWER: Role.FOLLOWER, CANDIDATE: Role.CANDIDATE, LEADER: Role.LEADER}


class Turn(msgspec.Struct):
    """The disk writes, messages and read results produced by one iteration of the Raft loop."""

    disk: list[DiskOp]
    early: list[tuple[str, Message]]
    """The (peer, message) pairs that may be sent before `disk` is durable."""
    messages: list[tuple[str, Message]]
    """The (peer, message) pairs that may be sent only after `disk` is durable."""
    reads: list[tuple[int, int]]
    """(token, index): local reads that complete once `index` is applied; 0 means refused."""
    again: bool
    """Whether another turn is needed even without new input."""
    wake_at: float
    """The latest clock time at which the next turn must run."""


class _Read(msgspec.Struct):
    peer: str | None
    """Follower to reply to; None for a read of this node."""
    token: int
    index: int
    nonce: int


def only_entries(disk: list[DiskOp]) -> bool:
    """Return whether a turn's disk operations only append non-membership entries.

    If so, the leader may write them in parallel with its followers (Raft dissertation, 10.2.1). An append promises only
    that its sender leads the term, which has been durable since the vote. The leader's own copy counts toward the
    commit in a later turn, and no turn starts before this one is durable. A leader that crashes in between never leads
    this term again, so no other entry of the term can replace these.

    A membership entry must reach the leader's disk first, because a sole voter relies on knowing every membership it
    created (`reconfiguration.hear`).
    """
    return bool(disk) and all(
        isinstance(op, AppendRecords)
        and all(
            isinstance(record, EntryRecord) and record.command[:1] != MEMBERS
            for record in op.records
        )
        for op in disk
    )


class RaftCore:
    """The protocol state of one Raft node. The caller performs all network and disk I/O."""

    def __init__(
        self,
        *,
        name: str,
        voters: tuple[str, ...],
        settings: RaftSettings,
        machine: StateMachine,
        recovered: Recovered,
        clock: Callable[[], float],
        rng: random.Random,
        first_entry: Callable[[], bytes | None] = lambda: None,
        describe: Callable[[str], Voter] = Voter,
    ) -> None:
        self._clock = clock
        self._settings = settings
        self.raft = HardenedRaft(
            name=name,
            voters=voters,
            settings=settings,
            machine=machine,
            image=recovered.image,
            snapshot=recovered.snapshot,
            rng=rng,
            now=clock(),
            clock=clock,
            first_entry=first_entry,
            describe=describe,
        )
        self.name = name
        self.refusal_handlers: list[Callable[[ChangeRefused], None]] = []
        self._nonce = 0
        self._reads: list[_Read] = []
        self._echoes: dict[str, int] = {}
        self._forwarded: dict[int, str] = {}
        self._answered: list[tuple[int, int]] = []
        self._probe_at = float("-inf")
        self._successor: str | None = None
        self._successor_told = False
        self._successor_until = 0.0

    # ------------------------------------------------------------------ facts

    @property
    def role(self) -> Role:
        return Role.LEARNER if self.raft.learner else _ROLES[self.raft.role]

    @property
    def leader(self) -> str | None:
        node = self.raft.leader_node
        return None if node is None else node.id

    @property
    def handing_over(self) -> bool:
        """Whether a leadership transfer is in progress. No entries are accepted during one."""
        return self._successor is not None

    # ------------------------------------------------------------------ inputs

    def begin(self) -> None:
        """Read the clock. Call this before the inputs of each iteration of the Raft loop."""
        self.raft.begin(self._clock())

    def receive(self, peer: str, message: Message) -> None:
        if not isinstance(message, _HANDLED_HERE):
            self.raft.receive(peer, message)
            return
        match message:
            case TransferRequest(target=target):
                known = peer in self.raft.nodes
                if known and self.raft.role == LEADER and not self.handing_over:
                    self.transfer(target)
            case ChangeRequest():
                if peer in self.raft.nodes and (refused := self._change_voters(message)):
                    self.raft.emit(self.raft.nodes[peer], refused)
            case ChangeRefused():
                self._notify_refused(message)
            case _:
                is_allowed = isinstance(message, ReadRequest) or self.raft.may_lead(peer)
                if peer == self.name or peer not in self.raft.nodes or not is_allowed:
                    self.raft.refused += 1
                    return
                self._receive_read(peer, message)

    def receive_heartbeat(self, peer: str, message: Message) -> list[Message] | None:
        """Handle a heartbeat or its acknowledgement between two turns, if it carries nothing new.

        Returns the replies, which may be sent at once: only the sender's last-heard time changes,
        and everything they acknowledge is durable as long as no turn is running. Returns None if
        the message needs a regular turn.
        """
        raft = self.raft
        node = raft.nodes.get(peer)
        if node is None or peer == self.name:
            return None
        self.begin()
        if type(message) is Append:
            reply = raft.reply_to_heartbeat(node, message)
            return None if reply is None else [reply]
        if type(message) is AppendReply and raft.accept_heartbeat_reply(node, message):
            return []
        return None

    def set_link(self, peer: str, up: bool) -> None:
        self.raft.set_link(peer, up)
        if not up:
            self._refuse_forwarded_to(peer)
            # The peer abandons its reads too, and after a restart must not mistake an old reply for
            # a new one.
            self._reads = [read for read in self._reads if read.peer != peer]

    def check_append(self, entry: bytes) -> None:
        """Raise NotLeader or EntryTooLarge if `entry` cannot be submitted."""
        if len(entry) > self._settings.entry_max_bytes:
            raise EntryTooLarge(len(entry), self._settings.entry_max_bytes)
        if self.raft.role != LEADER:
            raise NotLeader(self.leader)
        if self._successor is not None:
            raise NotLeader(self._successor)

    def submit(self, entry: bytes) -> None:
        """Queue an entry for `finish_turn`, which appends it if this node still leads.

        The entry is dropped during a leadership transfer.
        """
        if self._successor is None:
            self.raft.submissions.append(entry)

    def request_read(self, token: int) -> None:
        """Request a read index, to be returned in a later `Turn.reads`.

        The reply may never arrive, so the caller needs a timeout.
        """
        if self.raft.role == LEADER:
            self._accept_read(None, token)
        elif self.leader is not None and len(self._forwarded) < MAX_READS:
            self._forwarded[token] = self.leader
            self.raft.emit(self.raft.leader_node, ReadRequest(token))
        else:
            self._answered.append((token, 0))

    def cancel_read(self, token: int) -> None:
        self._forwarded.pop(token, None)
        self._reads = [r for r in self._reads if r.peer is not None or r.token != token]

    def transfer(self, target: str | None) -> str | None:
        """Start transferring leadership to `target`, or to the most up-to-date connected voter.

        Returns the chosen voter, or None if no eligible one is connected. Raises NotLeader.
        """
        raft = self.raft
        if raft.role != LEADER:
            raise NotLeader(self.leader)
        connected = [
            node
            for node in raft.others
            if node in raft.connected and not raft.progress[node].unproven
        ]
        if target is not None:
            connected = [node for node in connected if node.id == target]
        if not connected:
            return None
        best = max(connected, key=lambda node: raft.match_index[node])
        self._successor, self._successor_told = str(best.id), False
        self._successor_until = raft.now + TRANSFER_LIMIT_S
        raft.send_needed = True
        return self._successor

    def cancel_transfer(self) -> None:
        self._successor = None

    def request_change(self, request: ChangeRequest) -> None:
        """Send a voter change request to the leader, without retrying.

        A refusal is passed to the `refusal_handlers`. A successful change appears in the log.
        """
        if self.raft.role != LEADER:
            if self.raft.leader_node is not None:
                self.raft.emit(self.raft.leader_node, request)
        elif refused := self._change_voters(request):
            self._notify_refused(refused)

    def _change_voters(self, request: ChangeRequest) -> ChangeRefused | None:
        if self.handing_over:
            return None
        return self.raft.change_voters(request, hand_over=lambda: self.transfer(None))

    def _notify_refused(self, refused: ChangeRefused) -> None:
        for handler in self.refusal_handlers:
            handler(refused)

    # ------------------------------------------------------------------ the turn

    def finish_turn(self) -> Turn:
        """Run PySyncObj's tick and return the disk writes, messages and reads of this iteration."""
        raft = self.raft
        raft.turn()
        if raft.role == LEADER:
            self._advance_transfer()
            self._advance_reads()
        else:
            self._successor = None
            self._refuse_reads()
        self._refuse_stale_forwards()
        messages, raft.outbox = raft.outbox, []
        answered, self._answered = self._answered, []
        disk = raft.log.take_ops()
        early: list[tuple[str, Message]] = []
        if raft.role == LEADER and only_entries(disk):
            early = [sent for sent in messages if isinstance(sent[1], Append)]
            messages = [sent for sent in messages if not isinstance(sent[1], Append)]
        return Turn(
            disk=disk,
            early=early,
            messages=messages,
            reads=answered,
            again=self._more_to_do(),
            wake_at=self._wake_at(),
        )

    def _more_to_do(self) -> bool:
        raft = self.raft
        if raft.applied_index < raft.commit_index:
            return True
        if raft.role != LEADER:
            return False
        alone_and_uncommitted = not raft.peers and raft.commit_index < raft.log.last_index
        return raft.send_needed or alone_and_uncommitted

    def _wake_at(self) -> float:
        raft = self.raft
        return raft.heartbeat_at if raft.role == LEADER else raft.election_deadline

    # ------------------------------------------------------------------ linearizable reads

    def _receive_read(
        self, peer: str, message: ReadProbe | ReadEcho | ReadRequest | ReadReply
    ) -> None:
        raft = self.raft
        node = raft.nodes[peer]
        match message:
            case ReadProbe(term=term, nonce=nonce):
                # Confirm the leader only if we are still in its term and cannot have forgotten a
                # newer one.
                if term == raft.term and raft.role != LEADER and not raft.unproven:
                    raft.emit(node, ReadEcho(term, nonce))
            case ReadEcho(term=term, nonce=nonce):
                counts = raft.role == LEADER and not raft.progress[node].unproven
                if term == raft.term and counts:
                    raft.last_response_at[node] = raft.now
                    self._echoes[peer] = max(self._echoes.get(peer, 0), nonce)
            case ReadRequest(token=token):
                if raft.role == LEADER:
                    self._accept_read(peer, token)
                else:
                    raft.emit(node, ReadReply(token, 0))
            case ReadReply(token=token, index=index):
                if self._forwarded.get(token) == peer:
                    del self._forwarded[token]
                    self._answered.append((token, index))

    def _accept_read(self, peer: str | None, token: int) -> None:
        if len(self._reads) >= MAX_READS:
            self._answer(_Read(peer, token, 0, 0))
            return
        self._reads.append(_Read(peer, token, index=0, nonce=0))

    def _advance_reads(self) -> None:
        """Confirm leadership for pending reads, then reply with their index (Raft dissertation, 6.4)."""
        raft = self.raft
        if not self._reads:
            return
        if raft.noop_index is None or raft.commit_index < raft.noop_index:
            return  # until an entry of our own term is committed, our commit index may be stale
        fresh = [read for read in self._reads if read.nonce == 0]
        if fresh:
            self._nonce += 1
            for read in fresh:
                read.index, read.nonce = raft.commit_index, self._nonce
        if fresh or raft.now >= self._probe_at:
            self._probe_at = raft.now + self._settings.heartbeat_s
            for node in raft.others:
                raft.emit(node, ReadProbe(raft.term, self._nonce))
        confirmed = self._confirmed_nonce()
        waiting = []
        for read in self._reads:
            if read.nonce <= confirmed:
                self._answer(read)
            else:
                waiting.append(read)
        self._reads = waiting

    def _confirmed_nonce(self) -> int:
        """Return the highest nonce that a majority, including this node, has echoed."""
        echoes = sorted((self._echoes.get(node.id, 0) for node in self.raft.others), reverse=True)
        needed = len(self.raft.voters) // 2
        return self._nonce if needed == 0 else echoes[needed - 1]

    def _answer(self, read: _Read) -> None:
        if read.peer is None:
            self._answered.append((read.token, read.index))
        elif read.peer in self.raft.nodes:  # a learner may have gone meanwhile
            self.raft.emit(self.raft.nodes[read.peer], ReadReply(read.token, read.index))

    def _refuse_reads(self) -> None:
        """Fail all pending reads and discard their confirmations, because this node does not lead."""
        reads, self._reads = self._reads, []
        self._echoes.clear()
        for read in reads:
            self._answer(_Read(read.peer, read.token, 0, 0))

    def _refuse_forwarded_to(self, peer: str) -> None:
        for token in [token for token, to in self._forwarded.items() if to == peer]:
            del self._forwarded[token]
            self._answered.append((token, 0))

    def _refuse_stale_forwards(self) -> None:
        if self._forwarded:
            for peer in {to for to in self._forwarded.values() if to != self.leader}:
                self._refuse_forwarded_to(peer)

    # ------------------------------------------------------------------ leadership transfer

    def _advance_transfer(self) -> None:
        """Send `TimeoutNow` once the successor has the whole log (Raft dissertation, 3.10)."""
        raft = self.raft
        if self._successor is None:
            return
        if raft.now > self._successor_until:
            self._successor = None
            return
        if self._successor_told:
            return
        node = raft.nodes[self._successor]
        if raft.match_index[node] == raft.log.last_index and node in raft.connected:
            self._successor_told = True
            raft.emit(node, TimeoutNow(raft.term))
