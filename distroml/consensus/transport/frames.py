"""The wire protocol between nodes: addresses, frames and the handshake. Pure.

A frame is a 4-byte big-endian body length, one channel byte, and the body; where a cluster key
protects the link, a tag follows (`authentication.py`). Channel 0 belongs to the link itself and
carries the handshake and pings; the others belong to whoever subscribed.

The handshake has three messages, so that both sides can prove knowledge of a shared secret over
both nonces: dialer `Hello` → acceptor `Welcome` (with its proof) → dialer `Confirm` (with its own).
"""

from __future__ import annotations

import enum
import hashlib
import hmac
import secrets
import struct
from collections.abc import Callable, Iterable, Iterator
from typing import Annotated, Final, TypeVar

import msgspec

from distroml.common.decoders import MsgpackDecoder
from distroml.consensus.raft.membership import FOUNDERS, Membership
from distroml.model import levels

OLDEST_VERSION: Final = 2
"""The oldest supported protocol version. Two nodes use the newest version that both support."""
NEWEST_VERSION: Final = 4
LINK_CHANNEL: Final = 0
NONCE_BYTES: Final = 32
_HEADER: Final = struct.Struct(">IB")
HEADER_BYTES: Final = _HEADER.size
MAX_HANDSHAKE_BYTES: Final = 4 * 1024
"""The frame size limit until a peer is authenticated."""

_ITEMS: Final = {2: (11, 6), 3: (13, 7)}
"""The number of items in `Hello` and `Welcome`, including the tag, for each earlier version."""

_AGREED_ON_LESS: Final = b"\0agreed\0"
"""Suffix of the nonce if the acceptor supports a newer version than the negotiated one."""

Text = Annotated[str, msgspec.Meta(min_length=1, max_length=255)]
Nonce = Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
DigestBytes = Annotated[bytes, msgspec.Meta(max_length=64)]
Counter = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class Channel(enum.IntEnum):
    """The subsystem that a frame is addressed to. ``LANE_OF`` maps it to a traffic class."""

    RAFT = 1
    PROPOSE = 2
    REPORT = 3
    STORE = 4
    BARRIER = 5
    COPIES = 6
    BLOBS = 7
    HEARTBEAT = 8
    CHUNKS = 9
    INSPECTION = 10
    HISTORY_QUERIES = 11


class Lane(enum.IntEnum):
    """A traffic class with its own TCP connections, so that bulk traffic cannot delay Raft."""

    CONTROL = 0
    BULK = 1


LANE_OF: Final[dict[int, Lane]] = {
    Channel.RAFT: Lane.CONTROL,
    Channel.PROPOSE: Lane.CONTROL,
    Channel.REPORT: Lane.BULK,
    Channel.STORE: Lane.BULK,
    Channel.BARRIER: Lane.CONTROL,
    Channel.COPIES: Lane.BULK,
    Channel.BLOBS: Lane.BULK,
    Channel.HEARTBEAT: Lane.CONTROL,
    Channel.CHUNKS: Lane.BULK,
    Channel.INSPECTION: Lane.BULK,
    Channel.HISTORY_QUERIES: Lane.BULK,
}


class Address(msgspec.Struct, frozen=True):
    """A node's listen address. `host` is a name, an IPv4 address or an unbracketed IPv6 address."""

    host: str
    port: int

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse `host:port` or `[ipv6]:port`. Raises ValueError if the string is malformed."""
        host, colon, port = text.strip().rpartition(":")
        hint = f"address {text!r} is not host:port, such as 127.0.0.1:7101 or [::1]:7101"
        if not colon or not host:
            raise ValueError(hint)
        if host.startswith("[") != host.endswith("]"):
            raise ValueError(f"{hint}: the brackets do not match")
        if host.startswith("["):
            host = host[1:-1]
        elif ":" in host:
            raise ValueError(f"{hint}: put an IPv6 address in brackets")
        if not host or any(character.isspace() or character in "[]/" for character in host):
            raise ValueError(f"{hint}: the host is not usable")
        if not port.isascii() or not port.isdigit() or not 0 <= int(port) <= 65535:
            raise ValueError(f"{hint}: the port must be a number from 0 to 65535")
        return cls(host, int(port))

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class LinkLimits(msgspec.Struct, frozen=True, kw_only=True):
    """The size limits and timeouts of peer connections."""

    frame_bytes: int = 4 * 1024 * 1024
    """The maximum size of a frame's body. A peer that announces more is disconnected."""
    control_queue_bytes: int = 16 * 1024 * 1024
    """Unsent bytes per peer on the control lane; what does not fit is dropped and counted."""
    bulk_queue_bytes: int = 32 * 1024 * 1024
    connect_timeout_s: float = 2.0
    handshake_timeout_s: float = 2.0
    backoff_min_s: float = 0.05
    backoff_max_s: float = 1.0
    ping_s: float = 1.0
    """A ping is sent after this long without traffic, so a connection is never silent for twice as
    long."""
    idle_timeout_s: float = 5.0
    """Silence after which a connection counts as dead, whatever its TCP state."""
    frame_timeout_s: float = 30.0
    """Time within which a complete frame must arrive; a trickle of bytes does not count as a sign of
    life."""
    pending_handshakes: int = 4096
    """Accepted connections that have not yet identified themselves. All learners may dial at once, on both lanes."""


class Hello(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The dialer's first handshake message."""

    version: Counter
    """The oldest version that the dialer supports; a dialer with a single version sends
    only this."""
    cluster_id: Text
    name: Text
    target: Text
    """The node that the dialer expects to have reached."""
    incarnation: Counter
    epoch: Counter
    """Increases with each connection that this process dials, so that stale ones can be
    recognized."""
    lane: Lane
    nonce: Nonce
    learner_at: Text | None = None
    """Address at which a learner listens; None: the dialer is one of the known peers."""
    voters: DigestBytes = b""
    """A voter's `voters_digest`; empty from a learner, which need not know them all."""
    newest: Counter = 0
    """The newest version that the dialer speaks. This field and the following were added in version
    3."""
    level: Counter = levels.FIRST
    """The newest feature level that the dialer supports (``model.levels``)."""
    membership: Membership | None = FOUNDERS
    """The newest membership in the dialer's log; None while the log is blank. Added in version 4."""


class Welcome(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """The acceptor's response to `Hello`, with its proof of the cluster key."""

    version: Counter
    """The negotiated version."""
    name: Text
    incarnation: Counter
    nonce: Nonce
    proof: DigestBytes
    level: Counter = levels.FIRST
    membership: Membership | None = FOUNDERS


class Confirm(msgspec.Struct, frozen=True, array_like=True, tag=3):
    """The last handshake message, with the dialer's proof of the cluster key."""

    proof: DigestBytes


class Refused(msgspec.Struct, frozen=True, array_like=True, tag=4):
    reason: Text


class Ping(msgspec.Struct, frozen=True, array_like=True, tag=5):
    pass


class Members(msgspec.Struct, frozen=True, array_like=True, tag=6):
    """A notification that the dialer's membership has changed since its hello. Added in version 4."""

    membership: Membership | None


_Greeting = TypeVar("_Greeting", Hello, Welcome)
LinkMessage = Hello | Welcome | Confirm | Refused | Ping | Members
TagOf = Callable[[bytes, bytes], bytes]
"""A function that computes the next frame's tag from its header and body."""
_decoder: MsgpackDecoder[LinkMessage] = MsgpackDecoder(LinkMessage)


class BadFrame(ValueError):
    """Bytes on a connection that no correct peer sends. `reason` is a counter's name."""

    def __init__(self, reason: str, detail: str) -> None:
        self.reason = reason
        super().__init__(detail)


def encode_frame(channel: int, body: bytes) -> bytes:
    return _HEADER.pack(len(body), channel) + body


def encode_tagged_frame(channel: int, body: bytes, tag_of: TagOf) -> bytes:
    header = _HEADER.pack(len(body), channel)
    return b"".join((header, body, tag_of(header, body)))


def decode_link_message(body: bytes) -> LinkMessage:
    try:
        return _decoder.decode(body)
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        raise BadFrame("garbage", f"not a handshake message: {error}") from error


class FrameReader:
    """An incremental frame parser. `limit_bytes` may be raised once the peer is authenticated."""

    def __init__(self, limit_bytes: int) -> None:
        self.limit_bytes = limit_bytes
        self._buffer = bytearray()
        self._tag_of: TagOf | None = None
        self._tag_bytes = 0

    def expect_tags(self, tag_of: TagOf, tag_bytes: int) -> None:
        """Require a valid authentication tag on every following frame."""
        self._tag_of = tag_of
        self._tag_bytes = tag_bytes

    @property
    def partial(self) -> bool:
        """Whether the stream so far ends within a frame."""
        return bool(self._buffer)

    def feed(self, data: bytes) -> Iterator[tuple[int, bytes]]:
        """Lazily yield each (channel, body) that `data` completes.

        Bytes that follow a handshake message in the same `data` are thus parsed under the rules
        that the message established. Raises BadFrame for an oversize frame or a wrong tag.
        """
        buffer = self._buffer
        buffer += data
        start = 0
        try:
            while len(buffer) - start >= HEADER_BYTES:
                length, channel = _HEADER.unpack_from(buffer, start)
                if length > self.limit_bytes:
                    raise BadFrame("oversize", f"a frame announces {length} bytes")
                end = start + HEADER_BYTES + length
                if len(buffer) < end + self._tag_bytes:
                    break
                body = bytes(buffer[start + HEADER_BYTES : end])
                if self._tag_of is not None:
                    self._check_tag(bytes(buffer[start : start + HEADER_BYTES]), body, end)
                start = end + self._tag_bytes
                yield channel, body
        finally:
            del buffer[:start]

    def _check_tag(self, header: bytes, body: bytes, end: int) -> None:
        assert self._tag_of is not None
        tag = bytes(self._buffer[end : end + self._tag_bytes])
        if not hmac.compare_digest(tag, self._tag_of(header, body)):
            raise BadFrame(
                "tampered",
                "a frame's authentication tag is wrong: someone else wrote or changed it",
            )


def transcript(hello: Hello, welcome: Welcome) -> bytes:
    """Return the bytes that both proofs cover: all mutually known fields but the acceptor's proof."""
    unproved = msgspec.structs.replace(welcome, proof=b"")
    if welcome.version not in _ITEMS:
        return msgspec.msgpack.encode((hello, unproved))
    fields = [msgspec.to_builtins(message, builtin_types=(bytes,)) for message in (hello, unproved)]
    of_hello, of_welcome = _ITEMS[welcome.version]
    return msgspec.msgpack.encode((fields[0][:of_hello], fields[1][:of_welcome]))


def voters_digest(voters: Iterable[str]) -> bytes:
    """Return an order-independent digest of voter names, used to compare nodes' configurations."""
    return hashlib.sha256(msgspec.msgpack.encode(sorted(voters))).digest()


def agreed_version(hello: Hello) -> int | None:
    """Return the newest protocol version that both the dialer and this node support, or None."""
    newest = min(max(hello.newest, hello.version), NEWEST_VERSION)
    return newest if newest >= max(hello.version, OLDEST_VERSION) else None


def fresh_nonce(version: int) -> bytes:
    """Generate an acceptor's nonce, with a downgrade marker if `version` is not the newest.

    The nonce carries the marker because every protocol version authenticates it.
    """
    if version == NEWEST_VERSION:
        return secrets.token_bytes(NONCE_BYTES)
    return secrets.token_bytes(NONCE_BYTES - len(_AGREED_ON_LESS)) + _AGREED_ON_LESS


def proved(message: _Greeting) -> _Greeting:
    """Return a handshake message with defaults in the fields that its version does not authenticate."""
    version = agreed_version(message) if isinstance(message, Hello) else message.version
    if version not in _ITEMS:
        return message
    level = levels.FIRST if version == 2 else message.level
    return msgspec.structs.replace(message, level=level, membership=FOUNDERS)


def about_versions(hello: Hello) -> str:
    """Return the refusal message for a dialer with no common protocol version.

    It is short because version 2 displays only 64 characters.
    """
    whom = "that" if hello.version > NEWEST_VERSION else "this"
    return f"it speaks protocol {OLDEST_VERSION} to {NEWEST_VERSION}: upgrade {whom} node"


def hello_refusal(
    hello: Hello,
    *,
    name: str,
    cluster_id: str,
    peers: frozenset[str],
    voters: bytes,
    level: int = levels.FIRST,
) -> str | None:
    """Return the reason to refuse a dialer, as a counter name, or None to accept it.

    `peers` are the non-learners that may dial, `voters` is this node's `voters_digest`, and `level` is the cluster's
    feature level.
    """
    if agreed_version(hello) is None:
        return "version"
    if hello.cluster_id != cluster_id:
        return "cluster"
    if hello.learner_at and (hello.name in peers or hello.name == name):
        return "name_taken"
    if hello.name not in peers and not hello.learner_at:
        return "unknown_peer"
    if hello.target != name:
        return "wrong_target"
    if voters and not hello.learner_at and hello.voters != voters:
        return "other_voters"
    return "too_old" if hello.level < level else None


def welcome_refusal(welcome: Welcome, *, expected: str, level: int = levels.FIRST) -> str | None:
    """Return the reason to reject a welcome at the cluster's `level`, as a counter name, or None."""
    if not OLDEST_VERSION <= welcome.version <= NEWEST_VERSION:
        return "version"
    if welcome.version < NEWEST_VERSION and welcome.nonce.endswith(_AGREED_ON_LESS):
        return "tampered"  # both support the newest version, so our hello was altered in transit
    if welcome.name != expected:
        return "wrong_target"
    return "too_old" if welcome.level < level else None
