"""Manages the links between nodes and routes their frames to subscribers.

Each node dials every peer, once per lane, and sends only on connections it dialed; it receives on
those it accepted. A peer is *connected* while its control lane is up in both directions. Only the
newest connection per peer and lane counts, so frames of an old one are never delivered. Everything
is bounded: frames, queues, handshakes, reconnect attempts per second.

The peers are those that the flags name, and learners that dial. Once the voters have changed, nodes send each other the
membership in their logs, and dial the voters of all these (`address_book`).
"""

from __future__ import annotations

import asyncio
import logging
import random
import secrets
from collections.abc import Callable, Mapping
from typing import Final

from distroml.common.backoff import Backoff
from distroml.common.tasks import cancel_all
from distroml.consensus.raft.membership import FOUNDERS, Membership, Voter
from distroml.consensus.transport.address_book import AddressBook
from distroml.consensus.transport.authentication import LinkSecurity
from distroml.consensus.transport.connections import Inbound, Outbound
from distroml.consensus.transport.frames import (
    HEADER_BYTES,
    LANE_OF,
    NEWEST_VERSION,
    NONCE_BYTES,
    OLDEST_VERSION,
    Address,
    Channel,
    Hello,
    Lane,
    LinkLimits,
    Members,
    hello_refusal,
    voters_digest,
)
from distroml.consensus.transport.learner_table import LearnerTable
from distroml.model import levels

__all__ = ["Address", "Channel", "Lane", "LinkLimits", "LinkSecurity", "PeerLinks"]

logger = logging.getLogger(__name__)

WARN_AGAIN_S: Final = 60.0
"""A refusal that persists is logged at least this often."""

FrameHandler = Callable[[str, bytes], None]
LinkHandler = Callable[[str, bool], None]
MembershipHandler = Callable[[str, Membership], None]


class PeerLinks:
    """All connections of one node. Methods must be called in the event loop that `start` ran in."""

    def __init__(
        self,
        *,
        name: str,
        incarnation: int,
        cluster_id: str,
        listen: Address,
        peers: Mapping[str, Address],
        advertise: Address | None = None,
        limits: LinkLimits | None = None,
        security: LinkSecurity | None = None,
        rng: random.Random | None = None,
    ) -> None:
        self.name = name
        self.incarnation = incarnation
        self.cluster_id = cluster_id
        self.listen = listen
        self._book = AddressBook(name, peers, advertise)
        self.peers = {peer: address for peer, address in peers.items() if peer != name}
        """The addresses of the peers that this node dials."""
        self._membership_handlers: list[MembershipHandler] = []
        self._voters = b"" if advertise else voters_digest({name, *peers})
        self.limits = limits or LinkLimits()
        self.security = security or LinkSecurity()
        self.level = levels.FIRST
        """The cluster's level, as far as this node knows. Peers that do not know this level are refused."""
        self.counters: dict[str, int] = {"frames_in": 0, "frames_out": 0}
        """Counters by name, such as ``bytes_in``, ``dropped_<lane>`` and ``refused_<reason>``."""
        self._rng = rng or random.Random()
        self._epoch = 0
        self._handlers: dict[int, FrameHandler] = {}
        self._link_handlers: list[LinkHandler] = []
        self._server: asyncio.Server | None = None
        self._tasks: dict[tuple[str, Lane], asyncio.Task[None]] = {}
        self._watching: asyncio.Task[None] | None = None
        self._pending: set[Inbound] = set()
        self._inbound: dict[tuple[str, Lane], Inbound] = {}
        self._outbound: dict[tuple[str, Lane], Outbound] = {}
        self._nudges: dict[tuple[str, Lane], asyncio.Event] = {}
        self._up: set[str] = set()
        self._known_levels: dict[str, int] = {}
        self.learners = LearnerTable(self.connected)
        self._warned: dict[tuple[str, str], tuple[int, float]] = {}
        self._closed = False

    # ------------------------------------------------------------------ use

    def subscribe(self, channel: Channel, handler: FrameHandler) -> None:
        """Register `handler(peer, body)` as the only receiver of a channel's frames."""
        self._handlers[channel] = handler

    def on_link(self, handler: LinkHandler) -> None:
        """Register `handler(peer, up)`, called in the loop when a peer connects or disconnects."""
        self._link_handlers.append(handler)

    def on_membership(self, handler: MembershipHandler) -> None:
        """Register `handler(peer, membership)` for authenticated peers' memberships.

        It is also called for peers of a different cluster timeline.
        """
        self._membership_handlers.append(handler)

    @property
    def membership(self) -> Membership | None:
        return self._book.own

    def follow(self, membership: Membership | None) -> None:
        """Adopt the local log's membership: announce it to the peers and dial its voters."""
        if membership == self.membership:
            return
        self._book.own = membership
        for (_, lane), outbound in self._outbound.items():
            if lane is Lane.CONTROL:
                self._notify_membership(outbound)
        self._drop_other_timelines()
        self._update_peers()

    def voter(self, name: str) -> Voter:
        """Return the `Voter` record under which this node or a peer would appear in a membership."""
        own = self._book.advertise
        advertised = own if name == self.name else self.learners.addresses.get(name)
        return self._book.voter(name, advertised, self.peers.get(name))

    def connected(self, peer: str) -> bool:
        return peer in self._up

    def connected_peers(self) -> list[str]:
        """Return the sorted names of the currently connected peers."""
        return sorted(self._up)

    def round_trip_s(self, peer: str) -> float | None:
        """Return the round-trip time to a peer, or None if it is disconnected or the OS reports none."""
        connection = self._outbound.get((peer, Lane.CONTROL))
        return None if connection is None else connection.round_trip_s()

    def addresses_here(self) -> list[str]:
        """Return the local addresses that peers are connected to, most used first."""
        ends = [connection.local_host for connection in self._inbound.values()]
        return sorted({host for host in ends if host}, key=lambda host: (-ends.count(host), host))

    def send(self, peer: str, channel: Channel, body: bytes) -> bool:
        """Queue a frame without blocking. Return False if its connection is down or its queue is full.

        Raises ValueError if the body exceeds the frame limit, which is a bug in the caller.
        """
        if len(body) > self.limits.frame_bytes:
            raise ValueError(f"frame of {len(body)} bytes; the limit is {self.limits.frame_bytes}")
        lane = LANE_OF[channel]
        connection = self._outbound.get((peer, lane))
        limit = self._queue_bytes(lane)
        if connection is None or not connection.send(channel, body, limit):
            self.count(f"dropped_{lane.name.lower()}")
            return False
        self.counters["frames_out"] += 1
        self.count("bytes_out", len(body) + HEADER_BYTES)
        return True

    def _queue_bytes(self, lane: Lane) -> int:
        if lane is Lane.CONTROL:
            return self.limits.control_queue_bytes
        return self.limits.bulk_queue_bytes

    def require(self, level: int) -> None:
        """Raise the required feature level, and disconnect and refuse peers that do not support it."""
        if level <= self.level:
            return
        self.level = level
        logger.info("%s: the cluster is at level %d", self.name, level)
        inbound = [
            link for link in self._inbound.values() if link.hello and link.hello.level < level
        ]
        outbound = [link for link in self._outbound.values() if link.peer_level < level]
        for connection in (*inbound, *outbound):
            connection.abort()

    def knows(self, node: str) -> int:
        """Return the newest feature level that a node supported when it last connected, or 0 if never."""
        return levels.NEWEST if node == self.name else self._known_levels.get(node, 0)

    async def start(self) -> None:
        """Start listening and dialing. Raises OSError if the address cannot be bound."""
        loop = asyncio.get_running_loop()
        self._server = await loop.create_server(
            self._accept,
            self.listen.host,
            self.listen.port,
            reuse_address=True,
            backlog=self.limits.pending_handshakes,
        )
        if self.listen.port == 0:
            bound = self._server.sockets[0].getsockname()
            self.listen = Address(self.listen.host, bound[1])
        for peer in sorted(self.peers):
            self._begin_to_dial(peer)
        self._watching = asyncio.create_task(self._watch(), name="links-watch")

    async def close(self) -> None:
        """Abort all connections. Unsent frames are lost, as in a crash."""
        self._closed = True
        if self._server is not None:
            self._server.close()
        tasks = [*self._tasks.values(), *([self._watching] if self._watching else [])]
        await cancel_all(tasks)
        connections = [*self._pending, *self._inbound.values(), *self._outbound.values()]
        for connection in connections:
            connection.abort()
        await asyncio.gather(*(connection.closed for connection in connections))

    def count(self, counter: str, by: int = 1) -> int:
        self.counters[counter] = total = self.counters.get(counter, 0) + by
        return total

    def count_and_warn(self, counter: str, peer: str) -> tuple[int, bool]:
        """Count an event; return the total and whether to log a warning. `peer` is "" if unidentified.

        A warning is due the 1st, 2nd, 4th, 8th … time, and after `WARN_AGAIN_S` without one.
        """
        now = asyncio.get_running_loop().time()
        times, warned_at = self._warned.get((counter, peer), (0, now))
        times += 1
        loud = times & (times - 1) == 0 or now - warned_at >= WARN_AGAIN_S
        self._warned[counter, peer] = (times, now if loud else warned_at)
        return self.count(counter), loud

    # ------------------------------------------------------------------ memberships

    def hear(self, peer: str, membership: Membership | None) -> bool:
        """Record an authenticated peer's membership. Return False if its cluster timeline differs."""
        book = self._book
        if membership is None:
            book.forget(peer)
            return True
        for handler in self._membership_handlers:
            handler(peer, membership)
        if membership.timeline != book.timeline and book.own is not None:
            return False
        is_news = membership != book.heard.get(peer, FOUNDERS) and not self._only_agrees(
            peer, membership
        )
        book.note(peer, membership)
        if is_news or membership.timeline != book.timeline:
            self._drop_other_timelines()
            self._update_peers()
        return peer in book.heard

    def _only_agrees(self, peer: str, membership: Membership) -> bool:
        """Return whether a learner announces the changed membership that this node has too.

        Each learner does after a change of voters, so the peers are then updated only by ``_watch``.
        """
        return peer in self.learners and bool(membership.voters) and membership == self.membership

    def _notify_membership(self, outbound: Outbound) -> None:
        if outbound.version >= 4:
            outbound.send_message(Members(self.membership))

    def _drop_other_timelines(self) -> None:
        timeline, heard = self._book.timeline, self._book.heard
        for peer in [peer for peer, membership in heard.items() if membership.timeline != timeline]:
            self._book.forget(peer)
            for table in (self._inbound, self._outbound):
                for connection in filter(None, (table.get((peer, lane)) for lane in Lane)):
                    connection.abort()

    def _update_peers(self) -> None:
        dialing_in = {peer for peer, _ in self._inbound}
        wanted = {name: at for name, at in self.peers.items() if name in dialing_in}
        wanted |= self._book.to_dial(dialing_in, self._up)
        wanted |= self.learners.addresses
        wanted.pop(self.name, None)
        for peer in sorted(self.peers.keys() - wanted.keys()):
            self._forget(peer)
        for peer in sorted(wanted):
            self._dial_at(peer, wanted[peer])

    def _dial_at(self, peer: str, address: Address) -> None:
        if self.peers.get(peer) == address:
            return
        is_new, self.peers[peer] = peer not in self.peers, address
        if is_new and self._server is not None and not self._closed:
            self._begin_to_dial(peer)

    def _forget(self, peer: str) -> None:
        if (peer, Lane.CONTROL) in self._tasks:
            self._cease_to_dial(peer)
        for lane in Lane:
            # A peer that reaches us but is unreachable must reconnect, or we would never dial it again.
            inbound = self._inbound.get((peer, lane))
            if inbound is not None:
                inbound.abort()
        self._warned = {key: warning for key, warning in self._warned.items() if key[1] != peer}
        self._known_levels.pop(peer, None)
        self._book.forget(peer)
        del self.peers[peer]

    # ------------------------------------------------------------------ dialing

    def _begin_to_dial(self, peer: str) -> None:
        for lane in Lane:
            self._nudges[peer, lane] = asyncio.Event()
            dialing = self._dial_always(peer, lane)
            self._tasks[peer, lane] = asyncio.create_task(dialing, name=f"dial-{peer}-{lane.name}")

    def _cease_to_dial(self, peer: str) -> None:
        for lane in Lane:
            self._tasks.pop((peer, lane)).cancel()
            del self._nudges[peer, lane]
            outbound = self._outbound.pop((peer, lane), None)
            if outbound is not None:
                outbound.abort()
        self._refresh(peer)

    async def _dial_always(self, peer: str, lane: Lane) -> None:
        nudge = self._nudges[peer, lane]
        backoff = Backoff(self.limits.backoff_min_s, self.limits.backoff_max_s)
        backoff_s = backoff.first_s
        while True:
            connection = await self._dial(peer, lane)
            if connection is not None:
                backoff_s = backoff.first_s
                self._outbound[peer, lane] = connection
                if connection.hello.membership != self.membership:
                    self._notify_membership(connection)
                self._refresh(peer)
                await asyncio.shield(connection.closed)
                self._outbound.pop((peer, lane), None)
                self._refresh(peer)
            # An incoming connection from the peer shows that it is up, and ends the wait early.
            nudge.clear()
            pause_s = backoff_s * self._rng.uniform(0.5, 1.0)
            try:
                async with asyncio.timeout(pause_s):
                    await nudge.wait()
            except TimeoutError:
                backoff_s = backoff.after(backoff_s)

    async def _dial(self, peer: str, lane: Lane) -> Outbound | None:
        """Make one connection attempt; return the established connection, or None."""
        self._epoch += 1
        address = self.peers[peer]
        at = self._book.address_for(peer)
        hello = Hello(
            version=OLDEST_VERSION,
            cluster_id=self.cluster_id,
            name=self.name,
            target=peer,
            incarnation=self.incarnation,
            epoch=self._epoch,
            lane=lane,
            nonce=secrets.token_bytes(NONCE_BYTES),
            learner_at=str(at) if at else None,
            voters=self._voters,
            newest=NEWEST_VERSION,
            level=levels.NEWEST,
            membership=self.membership,
        )
        loop = asyncio.get_running_loop()
        connection: Outbound | None = None
        try:
            async with asyncio.timeout(self.limits.connect_timeout_s):
                _, connection = await loop.create_connection(
                    lambda: Outbound(self, hello), address.host, address.port
                )
            if await connection.ready:
                return connection
        except (OSError, TimeoutError, UnicodeError) as error:
            logger.debug("%s cannot reach %s at %s: %s", self.name, peer, address, error)
        except asyncio.CancelledError:
            if connection is not None:
                connection.abort()
            raise
        self.count("dials_failed")
        return None

    # ------------------------------------------------------------------ accepting

    def _accept(self) -> Inbound:
        connection = Inbound(self)
        if len(self._pending) >= self.limits.pending_handshakes:
            oldest = min(self._pending, key=lambda pending: pending.last_heard)
            self.count("refused_too_many")
            oldest.abort()
        self._pending.add(connection)
        return connection

    def _refusal(self, hello: Hello) -> str | None:
        peer_membership = hello.membership or FOUNDERS
        has_changed = bool(peer_membership.voters or self._book.newest.voters)
        is_lasting = hello.name in self.peers and hello.name not in self.learners
        lasting = {hello.name} if is_lasting else set()
        if has_changed and hello.learner_at:
            # The flags no longer determine roles: any node that announces an address may join, unless its name is in
            # use.
            linked = self._inbound.get((hello.name, Lane.CONTROL))
            if (
                linked is None
                or linked.hello is None
                or linked.hello.incarnation == hello.incarnation
            ):
                lasting.discard(hello.name)
        elif has_changed:
            lasting = {*self.peers, *self._book.known_with(peer_membership)}
        reason = hello_refusal(
            hello,
            name=self.name,
            cluster_id=self.cluster_id,
            peers=frozenset(lasting - {self.name}),
            voters=b"" if has_changed else self._voters,
            level=self.level,
        )
        if reason is not None or not hello.learner_at:
            return reason
        if self._book.advertise and not has_changed:
            return "unknown_peer"
        return self.learners.refusal(hello)

    def admit(self, connection: Inbound, hello: Hello) -> str | None:
        if (reason := self._refusal(hello)) is not None:
            return reason
        current = self._inbound.get((hello.name, hello.lane))
        if current is None or current.hello is None:
            return None
        if hello.incarnation < current.hello.incarnation:
            return "stale_incarnation"
        if hello.incarnation == current.hello.incarnation and hello.epoch <= current.hello.epoch:
            return "stale_epoch"
        return None

    def established_inbound(self, connection: Inbound) -> None:
        hello = connection.hello
        if hello is None or self._closed:
            connection.abort()
            return
        # Check again: a newer connection, or another learner of this name, may have arrived since
        # the hello.
        reason = self.admit(connection, hello)
        if reason is not None:
            connection.refuse(reason, f"{connection.other} authenticated too late")
            return
        self._pending.discard(connection)
        if hello.learner_at:
            self._add_learner(hello)
        elif hello.name not in self.peers:
            self._dial_at(hello.name, self._book.known_with(hello.membership)[hello.name])
        self._known_levels[hello.name] = hello.level
        key = (connection.peer, connection.lane)
        older = self._inbound.get(key)
        self._inbound[key] = connection
        if older is not None:
            # Anything still in flight on the older connection is lost, so report the link as down.
            older.abort()
            self._refresh(connection.peer, broken=connection.lane is Lane.CONTROL)
        self._drop_links_to_older_process(connection.peer, hello.incarnation)
        for lane in Lane:
            self._nudges[connection.peer, lane].set()
        membership = hello.membership or FOUNDERS
        if membership.voters and not self._only_agrees(hello.name, membership):
            self._update_peers()
        self._refresh(connection.peer)

    def _add_learner(self, hello: Hello) -> None:
        """Make an authenticated learner a peer, until it has been disconnected for too long."""
        if not self.learners.enter(hello, asyncio.get_running_loop().time()):
            return
        address = self.learners.address(hello.name)
        if self.peers.get(hello.name, address) != address:
            self._cease_to_dial(hello.name)
            del self.peers[hello.name]
        self._dial_at(hello.name, address)

    def _forget_learners(self, now: float) -> None:
        names = self.learners.forgettable(now)
        for name in names:
            self.learners.forget(name)
            self._forget(name)
            self.count("learners_forgotten")
        if names or (self.membership and self.membership.voters):
            self._update_peers()

    def _drop_links_to_older_process(self, peer: str, incarnation: int) -> None:
        for lane in Lane:
            outbound = self._outbound.get((peer, lane))
            if outbound is not None and outbound.peer_incarnation < incarnation:
                outbound.abort()

    def closed_inbound(self, connection: Inbound) -> None:
        self._pending.discard(connection)
        key = (connection.peer, connection.lane)
        if self._inbound.get(key) is connection:
            del self._inbound[key]
            self._refresh(connection.peer)

    def frame(self, connection: Inbound, channel: int, body: bytes) -> None:
        if self._inbound.get((connection.peer, connection.lane)) is not connection:
            self.count("dropped_old_connection")
            return
        handler = self._handlers.get(channel)
        if handler is None:
            self.count("dropped_no_subscriber")
            return
        if LANE_OF[channel] is not connection.lane:
            connection.refuse("garbage", f"channel {channel} came on the wrong lane")
            return
        self.counters["frames_in"] += 1
        try:
            handler(connection.peer, body)
        except Exception:
            self.count("handler_errors")
            logger.exception("the handler of channel %d failed on a frame", channel)

    # ------------------------------------------------------------------ up and down

    def _refresh(self, peer: str, *, broken: bool = False) -> None:
        """Notify subscribers if a peer's pair of control connections has come up or gone down."""
        both = (peer, Lane.CONTROL) in self._inbound and (peer, Lane.CONTROL) in self._outbound
        if peer in self._up and (broken or not both):
            self._up.discard(peer)
            self._notify(peer, False)
        if both and peer not in self._up:
            self._up.add(peer)
            self._notify(peer, True)

    def _notify(self, peer: str, up: bool) -> None:
        self.count("links_up" if up else "links_down")
        if self._closed:
            return
        for handler in self._link_handlers:
            try:
                handler(peer, up)
            except Exception:
                self.count("handler_errors")
                logger.exception("a link handler failed for %s", peer)

    async def _watch(self) -> None:
        """Ping idle connections, and close those that have been silent for too long."""
        loop = asyncio.get_running_loop()
        while True:
            await asyncio.sleep(self.limits.ping_s)
            for outbound in list(self._outbound.values()):
                outbound.ping()
            now = loop.time()
            self._forget_learners(now)
            for inbound in list(self._inbound.values()):
                if inbound.last_heard < now - self.limits.idle_timeout_s:
                    self.count("idle_closed")
                    inbound.abort()
                elif inbound.last_frame < now - self.limits.frame_timeout_s:
                    self.count("stalled_closed")
                    inbound.abort()
