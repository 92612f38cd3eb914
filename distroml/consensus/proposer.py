"""Proposes commands from any node, so that each takes effect exactly once.

``propose`` wraps a command in an ``Entry`` identified by (node, incarnation, sequence) and sends it to the leader. It
retries after a delay or a leader change until the local replica applies the entry. Retries are safe because the state
machine deduplicates by that identity. Waiting for the local replica also gives the caller read-your-writes consistency
on this node.

Identities are unique only once the cluster knows this incarnation, so ``RegisterNode`` is always proposed first.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable
from typing import Protocol

from distroml.common.backoff import Backoff
from distroml.common.host.disk.reserve import Reserve
from distroml.common.lru import put_newest
from distroml.consensus.raft.types import FEW_LEARNERS
from distroml.consensus.transport.peers import Channel
from distroml.errors import (
    UNDECODABLE,
    InvalidSpec,
    OutcomeUnknown,
    TooManyRequests,
    Unavailable,
)
from distroml.model import Event, levels
from distroml.model.commands import (
    MAX_ENTRY_BYTES,
    AnyCommand,
    Entry,
    Outcome,
    RegisterNode,
    Write,
    decode_entry,
    encode_entry,
)
from distroml.model.commands.checkpoints import ImportCheckpoints
from distroml.model.commands.gpus import RegisterGpus
from distroml.model.commands.housekeeping import LabelJob
from distroml.model.commands.jobs import SubmitJob
from distroml.model.commands.projects import ChangeProject, CreateProject

MAX_IN_FLIGHT = 1024
"""Limit on client writes awaiting their outcome on this node; far below
``state.MAX_OUTSTANDING``."""
MAX_OWN_IN_FLIGHT = 512
"""Separate limit on the node's own proposals, so that client load cannot block new generations."""
MAX_DECISION_BYTES = 1792 * 1024
"""The size limit of an encoded entry that does not come from a client.

The largest generation of a script, with its spares, their GPUs and the longest names, takes 1.5 MiB.
"""
RETRY = Backoff(first_s=0.5, limit_s=2.0)
"""Delays before an entry is resent to the leader, in case it was lost in transit.

The longest delay is also used once this node's own log has accepted the entry. It can then be lost only through a
leader change, which triggers a resend, or through an abandoned leadership transfer.
"""
RETRY_TOGETHER_S = 0.01
"""The window within which retries are batched, since finding due entries scans all of them."""
JOINING_S = 20.0
"""How long the leader drops the retries of a registration that it has appended, while many nodes join.

They learn the outcome late, since each must first be sent the registrations of all others. Retries would lengthen that.
"""
JOINING_TIMEOUT_S = 30.0
"""How long a registration is resent before a new one is made, which every node would have to apply too."""
MAX_JOINING = 8192
_CAN_WAIT = (SubmitJob, LabelJob, ImportCheckpoints, CreateProject, ChangeProject)
"""Bulk writes that are refused when the disk is full, to leave room for writes that free space."""

_log = logging.getLogger(__name__)


class _Raft(Protocol):
    @property
    def leader(self) -> str | None: ...
    @property
    def is_leader(self) -> bool: ...
    @property
    def term(self) -> int: ...
    def append(self, entry: bytes) -> None: ...


class _Links(Protocol):
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


class _Proposal:
    """A proposed entry that is waiting for its outcome."""

    __slots__ = (
        "data", "deadline", "due_s", "offered", "outcome", "pause_s", "sequence", "term", "timeout_s",
    )  # fmt: skip

    def __init__(
        self, *, sequence: int, data: bytes, term: int | None, timeout_s: float, deadline: float
    ) -> None:
        self.sequence, self.data, self.term = sequence, data, term
        self.timeout_s, self.deadline = timeout_s, deadline
        self.outcome: asyncio.Future[Outcome] = asyncio.get_running_loop().create_future()
        self.offered = False
        self.pause_s = RETRY.first_s
        self.due_s = deadline
        """The event loop time of the next retry or of the timeout."""


class Proposer:
    """Proposes this node's commands and waits for their outcomes.

    Args:
        refusal: exception class(es) that ``raft.append`` raises when it cannot take an entry now.
        level: the cluster's level, as far as this node has applied the log.
        trouble: returns why this node's log is stalled, or "".
        round_trip_s: the round-trip time to the leader. A commit takes two round trips, so an
            entry is not resent within three.
    """

    def __init__(
        self,
        *,
        name: str,
        incarnation: int,
        raft: _Raft,
        links: _Links,
        refusal: tuple[type[Exception], ...],
        level: Callable[[], int] = lambda: levels.NEWEST,
        clock: Callable[[], float] = time.time,
        reserve: Reserve | None = None,
        trouble: Callable[[], str] = lambda: "",
        round_trip_s: float = 0.0,
    ) -> None:
        self._least_pause_s = 3 * round_trip_s
        self._reserve = reserve
        self._trouble = trouble
        self._name = name
        self._incarnation = incarnation
        self._raft = raft
        self._links = links
        self._refusal = refusal
        self._level = level
        self._clock = clock
        self._sequence = 0
        self._waiting: dict[int, _Proposal] = {}
        """The pending proposals by sequence number, oldest first."""
        self._writes_waiting = 0
        self._timer: asyncio.TimerHandle | None = None
        self._joining: dict[tuple[int, str, int, int], float] = {}
        """When each recent registration was appended, by term, proposer, incarnation and sequence; oldest first."""
        self.registered = False
        """Set by the node once the cluster knows its incarnation."""
        self.forwarded_dropped = 0
        self.forwarded_unreadable = 0

    async def propose(
        self, command: AnyCommand, timeout_s: float = 10.0, *, term: int | None = None
    ) -> Outcome:
        """Propose ``command``, wait until this node has applied it, and return its outcome.

        Args:
            term: if set, propose only while this node leads in this term. This keeps a partitioned leader from
                forwarding stale decisions to its successor.

        Raises:
            Unavailable: this node is not registered, its disk is full, or no leader received the command in time.
                Nothing was changed.
            OutcomeUnknown: the command was sent to a leader, but its outcome did not arrive in time.
            TooManyRequests: this node has reached its limit of pending proposals.
            InvalidSpec: the encoded entry exceeds ``MAX_ENTRY_BYTES`` (``MAX_DECISION_BYTES`` if it does not come from
                a client).
            NotBuilt: the command needs a higher feature level than the cluster has.
        """
        if not self.registered and not isinstance(command, RegisterNode):
            raise Unavailable(f"Node '{self._name}' is not registered yet; nothing was changed.")
        if (early := levels.refusal(self._level(), command)) is not None:
            raise early
        if self._reserve is not None and self._reserve.is_low and isinstance(command, _CAN_WAIT):
            raise Unavailable(
                f"The disk of node '{self._name}' is full, and its log keeps the rest of its reserve for writes that free space: "
                "cancel or remove jobs, or delete files there. Nothing was changed."
            )
        is_write = isinstance(command, Write)
        waiting = self._writes_waiting if is_write else len(self._waiting) - self._writes_waiting
        limit = MAX_IN_FLIGHT if is_write else MAX_OWN_IN_FLIGHT
        if waiting >= limit:
            raise TooManyRequests(
                f"{limit} writes of this node are waiting for the log; try again."
            )
        self._sequence += 1
        proposal = _Proposal(
            sequence=self._sequence,
            data=self._encode(self._sequence, command),
            term=term,
            timeout_s=timeout_s,
            deadline=asyncio.get_running_loop().time() + timeout_s,
        )
        self._waiting[proposal.sequence] = proposal
        self._writes_waiting += is_write
        try:
            self._offer_again(proposal)
            return await proposal.outcome
        finally:
            del self._waiting[proposal.sequence]
            self._writes_waiting -= is_write

    def on_applied(self, entry: Entry | None, outcome: Outcome, events: tuple[Event, ...]) -> None:
        """Resolve the pending proposal for an applied entry. Registered as a replica listener."""
        if entry is None or entry.proposer != self._name or entry.incarnation != self._incarnation:
            return
        proposal = self._waiting.get(entry.sequence)
        if proposal is not None and not proposal.outcome.done():
            proposal.outcome.set_result(outcome)

    def on_leader_change(self) -> None:
        """Resend all pending proposals to the new leader immediately."""
        for proposal in list(self._waiting.values()):
            self._offer_again(proposal)

    def on_forwarded(self, peer: str, body: bytes) -> None:
        """Append an entry that a follower forwarded. A non-leader drops it, and the proposer retries.

        The entry is decoded and re-encoded, because other nodes might fail on fields that this node ignores. An entry
        that needs a feature level this node has not seen yet is dropped.
        """
        if not self._raft.is_leader:
            self.forwarded_dropped += 1
            return
        try:
            entry = decode_entry(body)
        except UNDECODABLE as error:
            self.forwarded_unreadable = total = self.forwarded_unreadable + 1
            level = logging.WARNING if total & (total - 1) == 0 else logging.DEBUG
            _log.log(level, "refused entry %d of %s that cannot be read: %s", total, peer, error)
            return
        known = self._level()
        early = levels.refusal(known, entry.command) is not None
        key, now_s = (
            (self._raft.term, entry.proposer, entry.incarnation, entry.sequence),
            self._clock(),
        )
        if self._is_joining(key, now_s):
            return
        if early or not self._append(encode_entry(entry, known)):
            self.forwarded_dropped += 1
        elif isinstance(entry.command, RegisterNode | RegisterGpus):
            put_newest(self._joining, key, now_s, MAX_JOINING)

    def _is_joining(self, key: tuple[int, str, int, int], now_s: float) -> bool:
        """Return whether an entry is one of many registrations that were appended within ``JOINING_S``."""
        joining = self._joining
        while joining and abs(now_s - joining[oldest := next(iter(joining))]) >= JOINING_S:
            del joining[oldest]
        return key in joining and len(joining) > 2 * FEW_LEARNERS

    def _encode(self, sequence: int, command: AnyCommand) -> bytes:
        settled = next(iter(self._waiting), sequence)  # the lowest: sequences only grow
        entry = Entry(self._name, self._incarnation, sequence, settled, self._clock(), command)
        data = encode_entry(entry, self._level())
        limit = MAX_ENTRY_BYTES if isinstance(command, Write) else MAX_DECISION_BYTES
        if len(data) > limit:
            raise InvalidSpec(
                f"the request takes {len(data)} bytes in the log; the limit is {limit}: "
                "shorten its names and options."
            )
        return data

    def _offer_again(self, proposal: _Proposal) -> None:
        """Send a proposal to the leader and schedule its retry, or fail it if it has expired."""
        if proposal.outcome.done():
            return
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        if now_s >= proposal.deadline or not self._may_offer(proposal.term):
            proposal.outcome.set_exception(self._given_up(proposal))
            return
        taken = self._offer(proposal.data)
        proposal.offered = proposal.offered or taken
        here = taken and self._raft.is_leader
        wait_s = RETRY.limit_s if here else max(proposal.pause_s, self._least_pause_s)
        proposal.due_s = min(now_s + wait_s, proposal.deadline)
        proposal.pause_s = RETRY.after(proposal.pause_s)
        self._wake_by(proposal.due_s)

    def _wake_by(self, due_s: float) -> None:
        """Ensure that the retry timer fires by ``due_s``.

        All proposals share one timer, because nearly all are resolved before they are due.
        """
        if self._timer is not None:
            if self._timer.when() <= due_s:
                return
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_at(due_s, self._offer_those_due)

    def _offer_those_due(self) -> None:
        self._timer, now_s = None, asyncio.get_running_loop().time()
        for proposal in list(self._waiting.values()):
            if proposal.due_s <= now_s:
                self._offer_again(proposal)
            else:
                self._wake_by(max(proposal.due_s, now_s + RETRY_TOGETHER_S))

    def _given_up(self, proposal: _Proposal) -> Unavailable:
        if proposal.offered:
            return OutcomeUnknown(
                f"The write was handed to the leader but not confirmed within {proposal.timeout_s:g} s; "
                "repeat it with the same Idempotency-Key."
            )
        if not self._may_offer(proposal.term):
            return Unavailable(f"Node '{self._name}' is no longer the leader; nothing was changed.")
        if trouble := self._trouble():
            return Unavailable(
                f"The log of node '{self._name}' is stalled ({trouble}); nothing was changed."
            )
        return Unavailable(
            f"No leader was reachable within {proposal.timeout_s:g} s; nothing was changed."
        )

    def _may_offer(self, term: int | None) -> bool:
        return term is None or (self._raft.is_leader and self._raft.term == term)

    def _offer(self, data: bytes) -> bool:
        if self._raft.is_leader:
            return self._append(data)
        leader = self._raft.leader
        if leader is None or leader == self._name:
            return False
        return self._links.send(leader, Channel.PROPOSE, data)

    def _append(self, data: bytes) -> bool:
        if not self._raft.is_leader:
            return False
        try:
            self._raft.append(data)
        except self._refusal:
            return False
        return True
