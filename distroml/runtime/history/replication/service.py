"""Replicates each node's history to the nodes that keep all of it (``placement``).

Push: what this node has just written of its own streams goes to each of those, once, without
a queue that could grow: a peer that misses it sees the gap and pulls. Pull: when a link comes up
and every few seconds, those nodes compare digests of jobs, then heads where those differ, and ask for
what they are missing in bounded chunks. So a voter that was down catches up, and a dead node's records
reach all of them if they reached any. Other nodes pull nothing, and announce what they have (``handover``).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Collection, Iterator
from itertools import islice
from typing import Protocol

from distroml.common.wakeups import wait_and_clear
from distroml.consensus.transport.frames import Channel
from distroml.model.levels import Feature
from distroml.runtime.history.placement import Placement
from distroml.runtime.history.replication import sync
from distroml.runtime.history.replication.catching_up import CatchingUp
from distroml.runtime.history.replication.handover import Handover, HandoverPoller
from distroml.runtime.history.replication.outgoing import Outgoing
from distroml.runtime.history.replication.pulls import Pulls, ReplicationCounts
from distroml.runtime.history.replication.sharing import Sharing
from distroml.runtime.history.replication.sync import (
    Announce,
    AskHandedOver,
    AskHeads,
    AskHeadsOf,
    Chunk,
    Confirm,
    Digests,
    HandedOver,
    Heads,
    Message,
    Pull,
    Records,
    Span,
)
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.history.storage.subscriptions import Written
from distroml.runtime.history.storage.writeback import EAGER_S

log = logging.getLogger(__name__)

TICK_S = 0.4
COMPARE_EVERY_S = 2.0
"""Time between comparisons of digests with each peer."""
RECENT_JOBS = 16
"""The number of most recently written jobs included in every digest comparison. Older jobs are included in rotation."""
MAX_OPENS = 32
"""The limit on jobs loaded from disk for one digest comparison, and for non-urgent announcements per ``TICK_S``."""


class Links(Protocol):
    """The part of ``transport.peers.PeerLinks`` that replication uses."""

    def subscribe(self, channel: Channel, handler: Callable[[str, bytes], None]) -> None: ...
    def on_link(self, handler: Callable[[str, bool], None]) -> None: ...
    def connected(self, peer: str) -> bool: ...
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


class HistoryReplicator:
    """Replicates history between ``store`` and the stores of this node's peers.

    Run it in the background with ``start`` and ``close``, or call ``tick`` directly.

    Args:
        name: this node's name.
        peers: returns the names of the nodes to exchange history with. This node's own is ignored.
        known_jobs: returns the ids of existing jobs. Records of other jobs are ignored.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        name: str,
        store: HistoryStore,
        links: Links,
        peers: Callable[[], Collection[str]],
        known_jobs: Callable[[], Collection[str]],
        *,
        placement: Callable[[], Placement] = Placement,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.counts = ReplicationCounts()
        self._name = name
        self._store = store
        self._links = links
        self._peers = peers
        self._known_jobs = known_jobs
        self._placement = placement
        self._clock = clock
        self._outgoing = Outgoing()
        self.sharing = Sharing(
            store,
            others=lambda: any(peer != name for peer in self._keepers()),
            ask=lambda keys: self._send_to_all(AskHeadsOf(keys)),
        )
        self._catching_up = CatchingUp(
            peers=self._reachable,
            ask=lambda peer, job_id, number: self._send(
                peer, AskHeads((job_id,), (store.digest(job_id),), number)
            ),
            lacks=lambda key, seq: (
                0 if store.wanted(key) is None else max(0, seq - store.span(key)[1])
            ),
            clock=clock,
        )
        self.caught_up = self._catching_up.caught_up
        self.is_behind = self._catching_up.is_behind
        self._pulls = Pulls(
            store,
            self.counts,
            urgent=lambda: self._catching_up.jobs,
            known_jobs=known_jobs,
            connected=links.connected,
            send=self._send,
            clock=clock,
        )
        self._handover = Handover(store, known_jobs=known_jobs, send=self._send, clock=clock)
        self._questions = HandoverPoller(send=self._send, clock=clock)
        self._opens_left, self._opens_until_s = 0, 0.0
        self._next_compare = 0.0
        self._rotation = 0
        self._readers_announced_until: dict[str, float] = {}
        self._wake = asyncio.Event()
        self._task: asyncio.Task[None] | None = None
        store.listen(self._on_written)
        links.subscribe(Channel.STORE, self._on_body)
        links.on_link(self._on_link)

    # --- life --------------------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start the background replication task."""
        self._task = asyncio.create_task(self._run(), name="history-replication")

    async def close(self) -> None:
        """Stop the background task. Peers later pull any records that were not pushed."""
        if self._task is not None:
            self._task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await self._task
            self._task = None

    async def _run(self) -> None:
        while True:
            await wait_and_clear(self._wake, TICK_S)
            try:
                self.tick()
            except Exception:  # a defect must not end replication permanently
                log.exception("history: replication failed; continuing")
                await asyncio.sleep(TICK_S)

    def tick(self) -> None:
        """Push new records, compare digests if due, and pull missing records."""
        now = self._clock()
        self._push()
        self._hand_over()
        self._questions.tick()
        if not self._keeps_all():
            self._catching_up.reset()
            return
        if now >= self._next_compare:
            self._next_compare = now + COMPARE_EVERY_S
            if self._reachable():
                self._send_to_all(self._digests_page())
            self._store.close_idle_jobs()
        self._pulls.pump()

    def is_handed_over(self, node: str) -> bool:
        """Return whether a node recently reported that a majority of the other voters has all its history.

        Callers must poll: the first call only starts querying the node, which speeds up its handover. The result is
        False while the node is unreachable.
        """
        if self._placement().level < Feature.HISTORY_PLACEMENT:
            return False
        return self._hurry() if node == self._name else self._questions.is_affirmed(node)

    def forget(self, job_id: str) -> None:
        """Delete a removed job's history. The job must already be absent from ``known_jobs``."""
        self._store.remove(job_id)
        self.sharing.forget(job_id)
        self._pulls.forget(job_id)
        self._catching_up.forget(job_id)

    def sweep(self) -> list[str]:
        """Delete the history of all jobs that are not known, and return their ids.

        Call this only once the node has applied all committed entries: jobs may have been removed
        while it was down, but until it has caught up, jobs that still exist may be unknown too.
        """
        known = self._known_jobs()
        unknown = [job_id for job_id in self._store.jobs() if job_id not in known]
        for job_id in unknown:
            self.forget(job_id)
        return unknown

    # --- push --------------------------------------------------------------------------------------------------

    def _on_written(self, written: Written, local: bool) -> None:
        self._catching_up.written()
        if local:
            self.counts.push_dropped += self._outgoing.add(written)
            self._handover.written(written)
            self._wake.set()

    def _push(self) -> None:
        for message in self._outgoing.take(self._store.span):
            self.counts.pushed += self._send_to_all(message)

    def _keeps_all(self) -> bool:
        return self._placement().keeps_all(self._name)

    def _keepers(self) -> Collection[str]:
        placement = self._placement()
        return placement.voters if placement.only_voters else self._peers()

    def _reachable(self) -> list[str]:
        """Return the connected peers that store all history."""
        return sorted(
            peer for peer in self._keepers() if peer != self._name and self._links.connected(peer)
        )

    def _send_to_all(self, message: Message) -> int:
        body = sync.encode(message)
        return sum(self._links.send(peer, Channel.STORE, body) for peer in self._reachable())

    def _send(self, peer: str, message: Message) -> bool:
        return self._links.send(peer, Channel.STORE, sync.encode(message))

    # --- hand over ---------------------------------------------------------------------------------------------

    def _other_voters(self) -> list[str]:
        return sorted(voter for voter in self._placement().voters if voter != self._name)

    def _hand_over(self) -> None:
        is_due = self._placement().is_current and (
            self._handover.is_urgent or not self._keeps_all()
        )
        self._handover.tick(filter(self._links.connected, self._other_voters()) if is_due else ())

    @property
    def awaits_confirmation(self) -> bool:
        """Whether this node keeps only a part of history, and a majority of the voters may lack some of it."""
        return not (self._keeps_all() or self._handover.is_complete(self._other_voters()))

    def _hurry(self) -> bool:
        """Speed up copying this node's history to the voters, and return whether a majority has confirmed it."""
        self._handover.hurry()
        self._wake.set()
        return self._handover.is_complete(self._other_voters())

    def _on_announce(self, peer: str, message: Announce) -> None:
        if self._clock() >= self._opens_until_s:
            self._opens_left, self._opens_until_s = MAX_OPENS, self._clock() + TICK_S
        heads, is_partial = [], False
        for span in message.spans:
            key = span.key
            if not (self._store.is_in_memory(key.job_id) or message.is_urgent):
                if self._opens_left <= 0:
                    is_partial = True
                    continue
                self._opens_left -= 1
            self._pulls.note(peer, span)
            heads.append(
                (key, span.next if self._store.is_stream_evicted(key) else self._store.span(key)[1])
            )
        if message.is_urgent:
            self._store.hurry()
        self._send(peer, Confirm(tuple(heads), is_partial))
        self._pulls.pump()

    # --- compare -----------------------------------------------------------------------------------------------

    def _digests_page(self) -> Digests:
        """Return the digests of the most recently written jobs and of a rotating subset of the others."""
        known = self._known_jobs()
        jobs = [job_id for job_id in self._store.jobs() if job_id in known]
        recent, rest = jobs[:RECENT_JOBS], jobs[RECENT_JOBS:]
        if rest:
            start = self._rotation % len(rest)
            turned = rest[start:] + rest[:start]
            page = list(self._affordable(turned[: sync.MAX_DIGESTS - RECENT_JOBS]))
            self._rotation = start + max(1, len(page))
            recent += page
        return Digests(tuple((job_id, self._store.digest(job_id)) for job_id in recent))

    def _affordable(self, job_ids: Collection[str]) -> Iterator[str]:
        """Yield the prefix of ``job_ids`` that needs at most ``MAX_OPENS`` jobs to be read from disk."""
        opens = 0
        for job_id in job_ids:
            if not self._store.digest_known(job_id):
                opens += 1
            if opens > MAX_OPENS:
                return
            yield job_id

    def _on_digests(self, peer: str, message: Digests) -> None:
        known = self._known_jobs()
        peer_digests = {
            job_id: digest
            for job_id, digest in message.jobs
            if job_id in known and not self._store.evicted(job_id)
        }
        own = [(job_id, self._store.digest(job_id)) for job_id in self._affordable(peer_digests)]
        peer_digests = {job_id: peer_digests[job_id] for job_id, _ in own}
        if jobs := sync.differing(own, peer_digests):
            self._send(peer, AskHeads(jobs))

    def _on_ask_heads(self, peer: str, message: AskHeads) -> None:
        identical = {
            job_id
            for job_id, digest in zip(message.jobs, message.digests, strict=False)
            if digest and digest == self._store.digest(job_id)
        }
        spans = (
            Span(key, first, head)
            for job_id in message.jobs
            if job_id not in identical
            for key, (first, head) in self._store.spans(job_id).items()
            if head
        )
        while page := tuple(islice(spans, sync.MAX_SPANS)):
            if not self._send(peer, Heads(page)):
                return  # the peer will retry
        self._send(peer, Heads((), message.jobs, message.number))

    def _on_ask_heads_of(self, peer: str, message: AskHeadsOf) -> None:
        self._store.hurry()
        spans = (Span(key, *self._store.span(key)) for key in message.keys)
        self._send(peer, Heads(tuple(spans)))

    def _on_heads(self, peer: str, message: Heads) -> None:
        self.sharing.take(message.spans)
        if not self._keeps_all():
            return
        for span in message.spans:
            self._pulls.note(peer, span)
        self._catching_up.take(peer, message)
        self._pulls.pump()

    # --- pull --------------------------------------------------------------------------------------------------

    def _on_pull(self, peer: str, message: Pull) -> None:
        chunks: list[Chunk] = []
        budget, outlines_budget = sync.MAX_BODY_BYTES, sync.MAX_OUTLINES_BYTES
        for want in message.wants:
            if budget <= 0 or outlines_budget <= 0:
                break  # the peer will request the rest again
            first, head = self._store.span(want.key)
            before = self._store.before_first(want.key) if want.skip else []
            outlines_budget -= sum(map(len, before))
            if outlines_budget < 0:
                break
            records = self._store.read(want.key, want.from_seq, budget)
            chunks.append(Chunk(Span(want.key, first, head), want.from_seq, records, before))
            budget -= sum(map(len, records))
        self.counts.served += sum(len(chunk.records) for chunk in chunks)
        self._send(peer, Records(message.number, tuple(chunks)))

    def _on_records(self, peer: str, message: Records) -> None:
        if self._catching_up.jobs:
            self._store.expect_readers()
        self._pulls.take(peer, message)
        self._pulls.pump()
        if message.number == 0:
            self._announce_readers(peer, message)

    def _announce_readers(self, origin: str, pushed: Records) -> None:
        """Notify a stream's origin that it has live readers on this node.

        A request for heads stops the origin from batching its metrics for ``EAGER_S``.
        """
        now = self._clock()
        if now < self._readers_announced_until.get(origin, now):
            return
        keys = (chunk.span.key for chunk in pushed.chunks)
        if followed := tuple(key for key in keys if self._store.is_followed(key.job_id)):
            self._readers_announced_until[origin] = now + EAGER_S / 2
            self._send(origin, AskHeadsOf(followed))

    # --- links -------------------------------------------------------------------------------------------------

    def _on_link(self, peer: str, up: bool) -> None:
        self._pulls.link_changed(peer)
        self._catching_up.link_changed(peer)
        self._handover.link_changed(peer)
        self._questions.link_changed(peer)
        self._readers_announced_until.pop(peer, None)
        if up and self._placement().keeps_all(peer):
            self._next_compare = 0.0
            self._wake.set()

    def _on_body(self, peer: str, body: bytes) -> None:
        if peer not in self._peers():
            return
        try:
            message = sync.decode(body)
        except sync.Undecodable as error:
            self.counts.malformed += 1
            log.warning("history: message from %s refused: %s", peer, error)
            return
        match message:
            case Digests() | Records() | Announce() if not self._keeps_all():
                pass  # the sender's state is older or newer than this node's
            case Digests():
                self._on_digests(peer, message)
            case AskHeads():
                self._on_ask_heads(peer, message)
            case AskHeadsOf():
                self._on_ask_heads_of(peer, message)
            case Heads():
                self._on_heads(peer, message)
            case Pull():
                self._on_pull(peer, message)
            case Records():
                self._on_records(peer, message)
            case Announce():
                self._on_announce(peer, message)
            case Confirm():
                self._handover.take(peer, message)
            case AskHandedOver():
                self._send(peer, HandedOver(message.asked_s, self._hurry()))
            case HandedOver():
                self._questions.take(peer, message)
