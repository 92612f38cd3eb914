"""The closed set of messages that Raft nodes exchange, as msgpack.

A message is decoded into one of these frozen shapes or refused; nothing on the wire can name a
type, a function or a file. Indexes and terms are bounded so that no arithmetic can overflow a
record on disk.
"""

from __future__ import annotations

from typing import Annotated, Final

import msgspec

from distroml.common.decoders import MsgpackDecoder
from distroml.consensus.raft.membership import FOUNDERS, MEMBERS, Membership, membership_in
from distroml.consensus.raft.types import MAX_SNAPSHOT_BYTES
from distroml.consensus.transport.compression import decompressed
from distroml.errors import UNDECODABLE

REGULAR: Final = b"\x00"
NO_OP: Final = b"\x01"
"""The type bytes of the library's log entries that are accepted, in addition to `MEMBERS`.

The library's membership and code version commands, types 2 and 3, are rejected.
"""

Number = Annotated[int, msgspec.Meta(ge=0, le=2**62)]
Offset = Annotated[int, msgspec.Meta(ge=0, le=MAX_SNAPSHOT_BYTES)]
Digest = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
Command = Annotated[bytes, msgspec.Meta(min_length=1)]
Entry = tuple[Command, Number, Number]
"""(command, index, term): the order that the library uses in its log."""


class PreVote(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A query whether a voter would vote for the sender. It changes no term (Raft dissertation, 9.6)."""

    term: Number
    last_index: Number
    last_term: Number
    founded: Number = 0
    """The recipient's nonce if the candidate would count its vote although it is unproven; else 0."""
    held: Number = 0
    """The index that the recipient is known to have held, as in `VoteReply` and `RequestVote`."""


class VoteReply(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """Reply to PreVote, and the refusal of any vote. Carries the sender's own term."""

    term: Number
    granted: bool
    current_term: Number
    unproven: Number = 0
    """The sender's directory nonce if it is unproven, else 0, as in all replies (`voter_proofs`)."""
    held: Number = 0


class RequestVote(msgspec.Struct, frozen=True, array_like=True, tag=3):
    term: Number
    last_index: Number
    last_term: Number
    transfer: bool
    """Whether the leader requested this election, so that leader stickiness does not apply."""
    founded: Number = 0
    held: Number = 0


class VoteGranted(msgspec.Struct, frozen=True, array_like=True, tag=4):
    term: Number
    unproven: Number = 0


class Append(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True, tag=5):
    term: Number
    prev_index: Number
    prev_term: Number
    commit_index: Number
    entries: list[Entry]
    held: dict[str, Number] | None = None
    """The highest committed index that each voter has held; sent only periodically (`rollbacks`)."""
    pause_ms: Number = 0
    """The extra delay that the recipient should allow for its next heartbeat (`learner_rounds`)."""


class AppendReply(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """A follower's response to an `Append`.

    If `accepted`, its log durably matches the leader's below `next_index`. Otherwise the leader should retry from
    `next_index`.
    """

    term: Number
    accepted: bool
    next_index: Number
    unproven: Number = 0


class SnapshotChunk(msgspec.Struct, frozen=True, array_like=True, tag=7):
    term: Number
    index: Number
    snapshot_term: Number
    sha256: Digest
    size_bytes: Offset
    offset: Offset
    data: bytes
    membership: Membership = FOUNDERS


class SnapshotReply(msgspec.Struct, frozen=True, array_like=True, tag=8):
    term: Number
    index: Number
    sha256: Digest
    next_offset: Offset
    unproven: Number = 0


class TimeoutNow(msgspec.Struct, frozen=True, array_like=True, tag=9):
    """The leader's request that its successor start an election now (Raft dissertation, 3.10)."""

    term: Number


class ReadProbe(msgspec.Struct, frozen=True, array_like=True, tag=10):
    """A leader's request to confirm that it still leads `term` (ReadIndex, Raft dissertation, 6.4)."""

    term: Number
    nonce: Number


class ReadEcho(msgspec.Struct, frozen=True, array_like=True, tag=11):
    term: Number
    nonce: Number


class ReadRequest(msgspec.Struct, frozen=True, array_like=True, tag=12):
    """A follower's request to the leader for a read index."""

    token: Number


class ReadReply(msgspec.Struct, frozen=True, array_like=True, tag=13):
    """The response to a `ReadRequest`. `index` is 0 if the read was refused."""

    token: Number
    index: Number


class TransferRequest(msgspec.Struct, frozen=True, array_like=True, tag=14):
    """A request that the leader transfer leadership to `target`, or to any voter if it is None."""

    target: str | None


class ChangeRequest(msgspec.Struct, frozen=True, array_like=True, tag=15):
    """A request that the leader make `name` a voter or a learner."""

    name: str
    votes: bool
    after: Number
    """The index of the membership to change, so that a delayed request cannot affect a later one."""


class ChangeRefused(msgspec.Struct, frozen=True, array_like=True, tag=16):
    request: ChangeRequest
    reason: str
    for_now: bool


Message = (
    PreVote
    | VoteReply
    | RequestVote
    | VoteGranted
    | Append
    | AppendReply
    | SnapshotChunk
    | SnapshotReply
    | TimeoutNow
    | ReadProbe
    | ReadEcho
    | ReadRequest
    | ReadReply
    | TransferRequest
    | ChangeRequest
    | ChangeRefused
)

_encoder = msgspec.msgpack.Encoder()
_decoder: MsgpackDecoder[Message] = MsgpackDecoder(Message)


class BadMessage(ValueError):
    """A peer sent bytes that are not a valid Raft message."""


def encode(message: Message) -> bytes:
    return _encoder.encode(message)


def decode(body: bytes) -> Message:
    """Decode and validate a Raft message. Raises BadMessage if it is malformed."""
    try:
        message = _decoder.decode(decompressed(body))
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadMessage(f"not a Raft message: {error}") from error
    if isinstance(message, Append):
        _check_entries(message)
    if isinstance(message, SnapshotChunk) and message.size_bytes < message.offset + len(
        message.data
    ):
        raise BadMessage("snapshot chunk reaches beyond the snapshot's size")
    return message


def _check_entries(message: Append) -> None:
    index, term = message.prev_index, message.prev_term
    for command, entry_index, entry_term in message.entries:
        if entry_index != index + 1 or not term <= entry_term <= message.term:
            raise BadMessage(f"entry {entry_index}/{entry_term} does not follow {index}/{term}")
        if command[:1] != REGULAR and command[:1] != NO_OP:
            _check_membership(command, entry_index, entry_term)
        index, term = entry_index, entry_term


def _check_membership(command: bytes, index: int, term: int) -> None:
    if command[:1] != MEMBERS:
        raise BadMessage(f"entry {index} has an unknown command type {command[0]}")
    try:
        membership = membership_in(command)
    except UNDECODABLE as error:
        raise BadMessage(f"entry {index} is no membership: {error}") from error
    if not membership.voters or (membership.index, membership.term) != (index, term):
        raise BadMessage(f"entry {index}/{term} holds a membership that cannot stand there")
