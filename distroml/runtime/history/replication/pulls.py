"""Tracks which peers have records that this node is missing, and requests them: the pull half of
``service``."""

from __future__ import annotations

from collections.abc import Callable, Collection
from dataclasses import dataclass

from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.replication import sync
from distroml.runtime.history.replication.sync import Chunk, Offer, Pull, Records, Span, Want
from distroml.runtime.history.storage.store import HistoryStore

PULLS_PER_PEER = 2
PULL_TIMEOUT_S = 5.0
SKIP_AFTER_S = 10.0
"""How long to search for records that a peer has dropped, before continuing without them."""
MAX_OFFERS = 2048
"""The limit on streams tracked as pullable from one peer. The next digest comparison finds any others again."""


@dataclass(slots=True)
class ReplicationCounts:
    """Counters of history replication, exported at ``/metrics``."""

    pushed: int = 0
    push_dropped: int = 0
    pulled: int = 0
    served: int = 0
    skipped: int = 0
    timeouts: int = 0
    malformed: int = 0


@dataclass(slots=True)
class _InFlight:
    peer: str
    wants: dict[StreamKey, Want]
    deadline: float


class Pulls:
    """Requests missing records, in bounded chunks, from the peers that reported having them.

    Args:
        urgent: returns the ids of the jobs that a reader is waiting for, which are pulled first.
        known_jobs: returns the ids of existing jobs. Records of other jobs are ignored.
        send: sends a pull request to a peer, and returns whether it was sent.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        store: HistoryStore,
        counts: ReplicationCounts,
        *,
        urgent: Callable[[], Collection[str]],
        known_jobs: Callable[[], Collection[str]],
        connected: Callable[[str], bool],
        send: Callable[[str, Pull], bool],
        clock: Callable[[], float],
    ) -> None:
        self._store = store
        self._counts = counts
        self._urgent = urgent
        self._known_jobs = known_jobs
        self._connected = connected
        self._send = send
        self._clock = clock
        self._offers: dict[str, dict[StreamKey, Offer]] = {}
        self._in_flight: dict[int, _InFlight] = {}
        self._next_pull = 1

    def note(self, peer: str, span: Span) -> None:
        """Record whether ``peer`` has more of a stream than this node."""
        wanted = self._wanted(span.key)
        if wanted is None or span.next <= wanted:
            self._offers.get(peer, {}).pop(span.key, None)
            return
        offers = self._offers.setdefault(peer, {})
        before = offers.get(span.key)
        if before is None and len(offers) >= MAX_OFFERS and span.key.job_id not in self._urgent():
            return
        since = before.since if before else self._clock()
        offers[span.key] = Offer(span.first, span.next, since)

    def pump(self) -> None:
        """Expire overdue pulls and send new ones, within the limits on pulls and pending writes."""
        now = self._clock()
        for number, pull in list(self._in_flight.items()):
            if pull.deadline <= now:
                self._counts.timeouts += 1
                self._end(number, replied=False)
        if self._store.pending_bytes > self._store.limits.pending_bytes // 2:
            return
        slots = dict.fromkeys(filter(self._connected, self._offers), PULLS_PER_PEER)
        for pull in self._in_flight.values():
            if pull.peer in slots:
                slots[pull.peer] -= 1
        if not any(slots.values()):
            return
        next_seqs = self._missing()
        busy = {key for pull in self._in_flight.values() for key in pull.wants}
        plan = sync.plan_pulls(
            next_seqs, self._offers, busy, slots, now - SKIP_AFTER_S, first=self._urgent()
        )
        for peer, wants in plan:
            number = self._next_pull
            if self._send(peer, Pull(number, wants)):
                self._next_pull += 1
                by_key = {want.key: want for want in wants}
                self._in_flight[number] = _InFlight(peer, by_key, now + PULL_TIMEOUT_S)

    def _missing(self) -> dict[StreamKey, int]:
        """Return the next sequence number needed for each offered stream, and drop stale offers."""
        next_seqs: dict[StreamKey, int] = {}
        for peer, offers in list(self._offers.items()):
            for key, offer in list(offers.items()):
                wanted = self._wanted(key)
                if wanted is None or offer.next <= wanted:
                    del offers[key]
                else:
                    next_seqs[key] = wanted
            if not offers:
                del self._offers[peer]
        return next_seqs

    def take(self, peer: str, message: Records) -> None:
        """Handle incoming records: the reply to a pull, or (number 0) a push from ``peer``."""
        pull = self._in_flight.get(message.number)
        if pull is not None and pull.peer != peer:
            pull = None
        for chunk in message.chunks:
            key = chunk.span.key
            if (chunk.records or chunk.before) and self._wanted(key) is not None:
                want = pull.wants.get(key) if pull else None
                self._append(chunk, skip=want is not None and want.skip)
            self.note(peer, chunk.span)
        if pull is not None:
            empty = not any(chunk.records or chunk.before for chunk in message.chunks)
            self._end(message.number, replied=not empty)

    def forget(self, job_id: str) -> None:
        """Discard the offers for a removed job."""
        for offers in self._offers.values():
            for key in [key for key in offers if key.job_id == job_id]:
                del offers[key]

    def link_changed(self, peer: str) -> None:
        """Discard the offers and pending pulls of a peer whose link came up or went down."""
        self._offers.pop(peer, None)
        for number in [n for n, pull in self._in_flight.items() if pull.peer == peer]:
            self._end(number, replied=False)

    def _wanted(self, key: StreamKey) -> int | None:
        """Return the next sequence number needed for a stream, or None if it is not stored here.

        A job that is still unknown here is requested by the first comparison after it becomes
        known.
        """
        return self._store.wanted(key) if key.job_id in self._known_jobs() else None

    def _append(self, chunk: Chunk, skip: bool) -> None:
        key = chunk.span.key
        if (
            skip
            and chunk.span.first == chunk.from_seq
            and chunk.from_seq > self._store.next_seq(key)
        ):
            self._store.skip_to(key, chunk.from_seq, chunk.before)
            self._counts.skipped += 1
        before = self._store.next_seq(key)
        self._store.append(key, chunk.from_seq, chunk.records, local=False)
        self._counts.pulled += self._store.next_seq(key) - before

    def _end(self, number: int, replied: bool) -> None:
        """Finish a pull. Without a useful reply, the peer's offers are dropped until it repeats
        them."""
        pull = self._in_flight.pop(number)
        if not replied:
            offers = self._offers.get(pull.peer, {})
            for key in pull.wants:
                offers.pop(key, None)
