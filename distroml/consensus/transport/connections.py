"""The two ends of one TCP connection between nodes, as asyncio protocols.

A connection carries frames one way only: from the node that dialed to the node that accepted. The
other way carries the handshake's reply and, above all, EOF: a killed peer is noticed at once.
`peers.py` owns policy (whom to dial, which connection counts); this module only speaks the
protocol.
"""

from __future__ import annotations

import asyncio
import logging
import socket
import struct
import sys
from typing import Final, Protocol, cast

import msgspec

from distroml.consensus.raft.membership import Membership
from distroml.consensus.transport.authentication import (
    NO_SECRETS,
    TAG_BYTES,
    FrameTags,
    LinkSecrets,
    LinkSecurity,
    constant_time_equal,
)
from distroml.consensus.transport.frames import (
    HEADER_BYTES,
    LINK_CHANNEL,
    MAX_HANDSHAKE_BYTES,
    NEWEST_VERSION,
    OLDEST_VERSION,
    BadFrame,
    Channel,
    Confirm,
    FrameReader,
    Hello,
    Lane,
    LinkLimits,
    LinkMessage,
    Members,
    Ping,
    Refused,
    TagOf,
    Welcome,
    about_versions,
    agreed_version,
    decode_link_message,
    encode_frame,
    encode_tagged_frame,
    fresh_nonce,
    proved,
    transcript,
    welcome_refusal,
)
from distroml.consensus.transport.tls import TlsEndpoint
from distroml.model import levels

logger = logging.getLogger(__name__)

_MIN_RTT: Final = struct.Struct("148xI")
"""``tcpi_min_rtt`` in Linux's ``tcp_info``, in microseconds; all ones until there is a sample."""

_REFUSALS: Final = {
    "wrong_key": "it reports that this node does not have its cluster's key",
    "wrong_certificate": "it reports that this node's certificate names another node",
    "cluster": "it belongs to another cluster",
    "unknown_peer": "it does not have this node among its peers",
    "other_voters": "it was given other voters in --peers than this node",
    "other_timeline": "one of the two has the log of a cluster that was restored or revived since",
    "name_taken": "there is already another node with this node's name",
    "too_many_learners": "it has reached its limit of learners",
    "learner_address": "it cannot use the address that this learner gave",
    "wrong_target": "its name is not the one that this node expects",
    "version": "it speaks another version of the protocol",
    "too_old": "the cluster is at a level that this version does not know: upgrade this node",
    "tampered": "a frame did not arrive as this node sent it",
}
"""Explanations of the reasons for which a peer refuses this node. Unknown reasons are only
quoted."""


_SPELLED_OUT: Final = {"too_old": "the cluster was upgraded: upgrade this node, too"}
"""Reasons that are sent as a sentence, because the peer's version does not know their names. Such a
peer displays only 64 characters."""


class Owner(Protocol):
    """The part of `PeerLinks` that a connection uses."""

    name: str
    incarnation: int
    limits: LinkLimits
    security: LinkSecurity
    level: int

    @property
    def membership(self) -> Membership | None: ...
    def count(self, counter: str, by: int = 1) -> int: ...
    def count_and_warn(self, counter: str, peer: str) -> tuple[int, bool]:
        """Count an event; return the total and whether to log a warning. `peer` is "" if unidentified."""

    def admit(self, connection: Inbound, hello: Hello) -> str | None:
        """Return the reason to refuse a hello, as a counter name, or None to accept it."""

    def hear(self, peer: str, membership: Membership | None) -> bool:
        """Record an authenticated peer's membership. Return False if its cluster timeline differs."""

    def established_inbound(self, connection: Inbound) -> None: ...
    def closed_inbound(self, connection: Inbound) -> None: ...
    def frame(self, connection: Inbound, channel: int, body: bytes) -> None: ...


class _Connection(asyncio.Protocol):
    """The base class of both connection ends: framing, TLS, tags, refusal and handshake timeout."""

    def __init__(self, owner: Owner, tls: TlsEndpoint | None) -> None:
        self.owner = owner
        self.transport: asyncio.Transport | None = None
        self.established = False
        self._aborted = False
        self.closed = asyncio.get_running_loop().create_future()
        self.last_heard = asyncio.get_running_loop().time()
        self.last_frame = self.last_heard
        self._reader = FrameReader(MAX_HANDSHAKE_BYTES)
        self._deadline: asyncio.TimerHandle | None = None
        self._tls = tls
        self._tag_of: TagOf | None = None
        self._held: list[bytes] = []
        """Frames that the transport does not have yet, in order."""
        self._held_bytes = 0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)
        if self._aborted:  # before it had a transport
            self.transport.abort()
            return
        tune_socket(self.transport.get_extra_info("socket"), self.owner.limits)
        loop = asyncio.get_running_loop()
        limit_s = self.owner.limits.handshake_timeout_s
        self._deadline = loop.call_later(limit_s, self._handshake_late)
        if self._tls is None:
            self.on_secured()
        elif not self._tls.server_side:
            self._tls.handshake()
            self.transport.write(self._tls.outgoing())

    def on_secured(self) -> None:
        """Handle the stream becoming ready for frames, which is after the TLS handshake if there is one."""

    def _handshake_late(self) -> None:
        if not self.established:
            self.refuse("handshake_timeout", "no handshake in time")

    def data_received(self, data: bytes) -> None:
        self.last_heard = asyncio.get_running_loop().time()
        try:
            if self._tls is not None:
                data = self._decrypted(self._tls, data)
            for channel, body in self._reader.feed(data):
                if self.closing:
                    return
                self.last_frame = self.last_heard
                self.on_frame(channel, body)
        except BadFrame as error:
            self.refuse(error.reason, f"{self.other}: {error}")

    def _decrypted(self, tls: TlsEndpoint, data: bytes) -> bytes:
        was_secured = tls.secured
        try:
            plain = tls.receive(data)
        finally:
            # This includes the TLS alert that tells the other side what was wrong.
            if not self.closing and (response := tls.outgoing()):
                cast(asyncio.Transport, self.transport).write(response)
        if tls.secured and not was_secured:
            self.on_secured()
        return plain

    def on_frame(self, channel: int, body: bytes) -> None:
        raise NotImplementedError

    def eof_received(self) -> None:
        if self._reader.partial and not self.closing:
            self._log("refused_truncated", f"lost a connection within a frame: {self.other}")

    def connection_lost(self, error: Exception | None) -> None:
        if self._deadline is not None:
            self._deadline.cancel()
        if not self.closed.done():
            self.closed.set_result(None)

    @property
    def closing(self) -> bool:
        return self.transport is None or self.transport.is_closing()

    @property
    def peer(self) -> str:
        """The name of the peer at the other end, or "" if it has not identified itself."""
        raise NotImplementedError

    @property
    def known_as(self) -> str:
        """Name of the peer; empty if the name is only the other end's unverified claim."""
        return self.peer

    @property
    def other(self) -> str:
        """The other end, described for log messages."""
        name = self.known_as
        return f"peer {name}" if name else f"{self._certified()} at {self._address()}"

    def _certified(self) -> str:
        return (self._tls.peer_names() if self._tls else "") or "a stranger"

    @property
    def local_host(self) -> str:
        """The local IP address of this connection."""
        name = self.transport.get_extra_info("sockname") if self.transport else None
        return str(name[0]) if name else ""

    def _address(self) -> str:
        name = self.transport.get_extra_info("peername") if self.transport else None
        return f"{name[0]}:{name[1]}" if name else "an unknown address"

    def write(self, channel: int, body: bytes) -> None:
        """Send one frame, encrypted or tagged as this connection requires."""
        self._hold(channel, body)
        self._flush()

    def _hold(self, channel: int, body: bytes) -> None:
        if self._tag_of is None:
            frame = encode_frame(channel, body)
        else:
            frame = encode_tagged_frame(channel, body, self._tag_of)
        self._held.append(frame)
        self._held_bytes += len(frame)

    def _flush(self) -> None:
        frames, self._held, self._held_bytes = b"".join(self._held), [], 0
        if frames and self.transport is not None and not self.transport.is_closing():
            self.transport.write(frames if self._tls is None else self._tls.encrypt(frames))

    def send_message(self, message: LinkMessage) -> None:
        self.write(LINK_CHANNEL, msgspec.msgpack.encode(message))

    def refuse(self, reason: str, detail: str, peer_message: str = "") -> None:
        """Count and log a refusal, send `peer_message` (by default `reason`) to the peer, and close."""
        if self.closing:
            return
        self._log(f"refused_{reason}", f"closes a connection: {detail}")
        if self._tls is None or self._tls.secured:
            self.send_message(Refused(peer_message or reason))
        assert self.transport is not None
        self.transport.close()

    def was_refused(self, reason: str, counter: str) -> None:
        """Count and log why the other end refused this one, and close."""
        meaning = _REFUSALS.get(reason, f"reason {reason[:64]!r}")
        self._log(counter, f"was refused by {self.other}: {meaning}")
        self.abort()

    def abort(self) -> None:
        self._aborted = True
        if self.transport is not None:
            self.transport.abort()
        elif not self.closed.done():
            # A connection accepted while its listener was closing never gets a transport or connection_lost.
            self.closed.set_result(None)

    def _log(self, counter: str, what: str) -> None:
        """Count an event and log it, rate-limiting warnings so that unknown peers cannot flood the log."""
        total, loud = self.owner.count_and_warn(counter, self.known_as)
        level = logging.WARNING if loud else logging.DEBUG
        logger.log(level, "%s %s (%s, %d so far)", self.owner.name, what, counter, total)

    def _establish(self, limit_bytes: int, send_key: bytes, receive_key: bytes) -> None:
        self.established = True
        self._reader.limit_bytes = limit_bytes
        if self.owner.security.tags_frames:
            self._tag_of = FrameTags(send_key).next
            self._reader.expect_tags(FrameTags(receive_key).next, TAG_BYTES)
        if self._deadline is not None:
            self._deadline.cancel()


class Outbound(_Connection):
    """The dialing end of a connection, which only sends after the handshake."""

    def __init__(self, owner: Owner, hello: Hello) -> None:
        tls = owner.security.tls
        super().__init__(owner, tls.dial() if tls else None)
        self.hello = hello
        self.peer_incarnation = 0
        self.peer_level = 0
        self.version = 0
        self._idle = True
        self.ready: asyncio.Future[bool] = asyncio.get_running_loop().create_future()

    @property
    def peer(self) -> str:
        return self.hello.target

    def on_secured(self) -> None:
        tls = self.owner.security.tls
        if tls and self._tls and not tls.names(self._tls, self.hello.target):
            detail = f"{self.other} shows the certificate of {self._certified()}"
            self.refuse("wrong_certificate", detail)
            return
        self.send_message(self.hello)

    def on_frame(self, channel: int, body: bytes) -> None:
        if channel != LINK_CHANNEL:
            raise BadFrame("garbage", "an acceptor sends no channel frames")
        match decode_link_message(body):
            case Welcome() as welcome if not self.established:
                self._on_welcome(welcome)
            case Refused(reason=reason):
                self.was_refused(reason, f"refused_by_{self.hello.target}")
            case _:
                raise BadFrame("garbage", "an acceptor sent an unexpected message")

    def _on_welcome(self, welcome: Welcome) -> None:
        welcome = proved(welcome)
        reason = welcome_refusal(welcome, expected=self.hello.target, level=self.owner.level)
        if reason is not None:
            what = (
                "has to be upgraded"
                if reason == "too_old"
                else "replied with an unexpected identity"
            )
            self.refuse(reason, f"{self.other} {what}", _SPELLED_OUT.get(reason, ""))
            return
        spoken = transcript(self.hello, welcome)
        secrets = self.owner.security.as_dialer(spoken, welcome.proof)
        if secrets is None:
            self.refuse("wrong_key", self._about_key(welcome))
            return
        self.peer_incarnation, self.peer_level = welcome.incarnation, welcome.level
        self.version = welcome.version
        self.send_message(Confirm(secrets.dialer_proof))
        self._establish(MAX_HANDSHAKE_BYTES, secrets.dialer_tag_key, secrets.acceptor_tag_key)
        # Only after the confirmation, without which a peer of an earlier timeline would not trust the hello.
        if not self.owner.hear(self.peer, welcome.membership):
            self.refuse("other_timeline", f"{self.other} belongs to another timeline")
        elif not self.ready.done():
            self.ready.set_result(True)

    def _about_key(self, welcome: Welcome) -> str:
        if not self.owner.security.keys:
            return f"{self.other} has a cluster key, this node has none"
        lack = "does not have this cluster's key" if welcome.proof else "has no cluster key"
        return f"{self.other} {lack}"

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        if not self.ready.done():
            self.ready.set_result(False)

    def send(self, channel: int, body: bytes, queue_bytes: int) -> bool:
        """Queue a frame. Return False if the connection is closing or would exceed `queue_bytes`.

        Proposals from one event loop iteration share a write, because they come in bursts and each write wakes the
        leader.
        """
        transport = self.transport
        if transport is None or transport.is_closing():
            return False
        waiting = transport.get_write_buffer_size() + self._held_bytes
        if waiting and waiting + HEADER_BYTES + len(body) > queue_bytes:
            return False
        if channel == Channel.PROPOSE:
            if not self._held:
                asyncio.get_running_loop().call_soon(self._flush)
            self._hold(channel, body)
        else:
            self.write(channel, body)
        self._idle = False
        return True

    def round_trip_s(self) -> float | None:
        """Return the kernel's minimum recent round-trip time, or None if it is unavailable.

        Unlike a measurement in user space, it is not inflated by a busy process.
        """
        sock = self.transport.get_extra_info("socket") if self.transport else None
        if sys.platform != "linux" or sock is None:
            return None
        try:
            info = sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _MIN_RTT.size)
            microseconds: int = _MIN_RTT.unpack(info)[0]
        except (OSError, struct.error):
            return None
        return None if microseconds == 2**32 - 1 else microseconds / 1e6

    def ping(self) -> None:
        """Send a ping if nothing was sent since the last call."""
        idle, self._idle = self._idle, True
        if idle and self.transport is not None and self.transport.get_write_buffer_size() == 0:
            self.send_message(Ping())


class Inbound(_Connection):
    """The accepting end of a connection, which authenticates the dialer and then only receives."""

    def __init__(self, owner: Owner) -> None:
        tls = owner.security.tls
        super().__init__(owner, tls.accept() if tls else None)
        self.hello: Hello | None = None
        self._secrets: LinkSecrets = NO_SECRETS

    @property
    def peer(self) -> str:
        return "" if self.hello is None else self.hello.name

    @property
    def known_as(self) -> str:
        # Anyone can claim to be a learner of any name, so unverified names would be stored and
        # logged without bound.
        unproved = self.hello is None or (self.hello.learner_at and not self.established)
        return "" if unproved else self.peer

    @property
    def lane(self) -> Lane:
        return Lane.CONTROL if self.hello is None else self.hello.lane

    def on_frame(self, channel: int, body: bytes) -> None:
        if channel != LINK_CHANNEL:
            if not self.established:
                raise BadFrame("garbage", "a frame came before the handshake")
            self.owner.count("bytes_in", len(body) + HEADER_BYTES)
            self.owner.frame(self, channel, body)
            return
        match decode_link_message(body):
            case Hello() as hello if self.hello is None:
                self._on_hello(hello)
            case Confirm(proof=proof) if self.hello is not None and not self.established:
                self._on_confirm(self.hello, proof)
            case Ping() if self.established:
                pass
            case Members(membership=membership) if self.established:
                self._hear(membership)
            case Refused(reason=reason):
                self.was_refused(reason, "refused_by_dialer")
            case _:
                raise BadFrame("garbage", "a dialer sent an unexpected message")

    def _on_hello(self, hello: Hello) -> None:
        hello = proved(hello)
        reason = self._certificate_refusal(hello) or self.owner.admit(self, hello)
        if reason is not None:
            claim = f"it is {hello.name!r} of cluster {hello.cluster_id!r}, incarnation {hello.incarnation}"
            peer_message = (
                about_versions(hello) if reason == "version" else _SPELLED_OUT.get(reason, "")
            )
            self.refuse(
                reason, f"{self.other} claims that {claim}{_about(reason, hello)}", peer_message
            )
            return
        self.hello = hello
        owner, version = self.owner, agreed_version(hello) or OLDEST_VERSION
        nonce = fresh_nonce(version)
        welcome = Welcome(
            version, owner.name, owner.incarnation, nonce, b"", levels.NEWEST, owner.membership
        )
        self._secrets = owner.security.as_acceptor(transcript(hello, welcome))
        self.send_message(msgspec.structs.replace(welcome, proof=self._secrets.acceptor_proof))

    def _certificate_refusal(self, hello: Hello) -> str | None:
        tls = self.owner.security.tls
        if tls is None or (self._tls is not None and tls.names(self._tls, hello.name)):
            return None
        return "wrong_certificate"

    def _on_confirm(self, hello: Hello, proof: bytes) -> None:
        agreed = self._secrets
        if not constant_time_equal(proof, agreed.dialer_proof):
            self.refuse("wrong_key", f"{self.other} does not have this cluster's key")
            return
        limit_bytes = self.owner.limits.frame_bytes
        self._establish(limit_bytes, agreed.acceptor_tag_key, agreed.dialer_tag_key)
        if self._hear(hello.membership):
            self.owner.established_inbound(self)

    def _hear(self, membership: Membership | None) -> bool:
        same_timeline = self.owner.hear(self.peer, membership)
        if not same_timeline:
            self.refuse("other_timeline", f"{self.other} belongs to another timeline")
        return same_timeline

    def connection_lost(self, error: Exception | None) -> None:
        super().connection_lost(error)
        self.owner.closed_inbound(self)


def _about(reason: str, hello: Hello) -> str:
    """Explain to a person why a dialer of another version was refused, and what to do."""
    if reason == "version":
        spoken = f"protocol {hello.version} to {max(hello.newest, hello.version)}"
        return f"; it speaks {spoken}, this node {OLDEST_VERSION} to {NEWEST_VERSION}: upgrade the older one"
    return "; its version is too old for the cluster: upgrade it" if reason == "too_old" else ""


def tune_socket(sock: socket.socket | None, limits: LinkLimits) -> None:
    """Disable Nagle's algorithm and, if the OS supports it, detect a dead host within the idle
    timeout."""
    if sock is None or sock.family not in (socket.AF_INET, socket.AF_INET6):
        return
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if hasattr(socket, "TCP_USER_TIMEOUT"):
        milliseconds = int(limits.idle_timeout_s * 1000)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, milliseconds)
