"""Ensures that the voters have all history stored on this node, tracking what each has confirmed.

A node announces the heads of streams that a voter has not confirmed. The voter pulls the missing records and replies
with its own heads. A confirmation is valid only while the link lasts, because the voter may return with an empty disk.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass, field

from distroml.common.lru import put_newest
from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.replication.sync import (
    MAX_SPANS,
    Announce,
    AskHandedOver,
    Confirm,
    HandedOver,
    Span,
)
from distroml.runtime.history.storage.store import HistoryStore
from distroml.runtime.history.storage.subscriptions import Written

ANNOUNCE_EVERY_S = 2.0
MAX_JOBS_AT_ONCE = 32
"""The maximum number of jobs that are read from disk for one announcement."""
MAX_WRITTEN = 16_384
"""The number of unconfirmed streams tracked per voter. Beyond it, all jobs are announced again."""
ASK_EVERY_S, KEEP_ASKING_S = 0.3, 30.0
ANSWER_VALID_S = 3.0
MAX_ASKED = 4096
"""The maximum number of nodes whose responses are stored."""


@dataclass(slots=True)
class _Unconfirmed:
    """The local history that one voter has not confirmed."""

    jobs: list[str] | None = None
    """The stored jobs not yet announced, most recently written last; None until they are listed."""
    stored: dict[StreamKey, int] = field(default_factory=dict)
    """The unconfirmed stream heads of the jobs that were already popped from ``jobs``."""
    written: dict[StreamKey, int] = field(default_factory=dict)
    """Heads of streams that this node's ranks wrote since the link came up."""
    batch_size: int = 1
    """The number of jobs in the next announcement.

    It grows while the voter keeps up, so that a thousand nodes cannot overwhelm a restarted voter.
    """
    due_s: float = 0.0

    @property
    def is_empty(self) -> bool:
        return self.jobs == [] and not self.stored and not self.written


class Handover:
    """Announces this node's streams to the voters until they confirm that they have stored them.

    Args:
        known_jobs: returns the ids of existing jobs. The history of other jobs is not announced.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        store: HistoryStore,
        *,
        known_jobs: Callable[[], Collection[str]],
        send: Callable[[str, Announce], object],
        clock: Callable[[], float],
    ) -> None:
        self._store, self._known_jobs, self._send, self._clock = store, known_jobs, send, clock
        self._by_voter: dict[str, _Unconfirmed] = {}
        self._urgent_until_s = -1.0

    @property
    def is_urgent(self) -> bool:
        """Whether a caller is waiting for the handover to complete."""
        return self._clock() < self._urgent_until_s

    def hurry(self) -> None:
        self._urgent_until_s = self._clock() + KEEP_ASKING_S
        self._store.hurry()

    def is_complete(self, voters: Collection[str]) -> bool:
        """Return whether a majority of ``voters`` has confirmed all local history, with no write pending."""
        done = sum(
            unconfirmed.is_empty for name, unconfirmed in self._by_voter.items() if name in voters
        )
        return done > len(voters) // 2 and not self._store.pending_bytes

    def written(self, written: Written) -> None:
        """Mark records that local ranks have just written as unconfirmed by every voter."""
        for voter, unconfirmed in self._by_voter.items():
            unconfirmed.written[written.key] = written.next_seq
            if len(unconfirmed.written) > MAX_WRITTEN:
                self._by_voter[voter] = _Unconfirmed()

    def link_changed(self, peer: str) -> None:
        self._by_voter.pop(peer, None)

    def tick(self, voters: Iterable[str]) -> None:
        """Send the due announcements to these connected voters, and forget all other voters."""
        self._by_voter = {voter: self._by_voter.get(voter) or _Unconfirmed() for voter in voters}
        for voter, unconfirmed in self._by_voter.items():
            if self.is_urgent or self._clock() >= unconfirmed.due_s:
                self._announce(voter, unconfirmed)

    def take(self, voter: str, reply: Confirm) -> None:
        unconfirmed = self._by_voter.get(voter)
        if unconfirmed is None:
            return
        had_stored = bool(unconfirmed.stored)
        for key, head in reply.heads:
            for heads in (unconfirmed.stored, unconfirmed.written):
                if heads.get(key, head + 1) <= head:
                    del heads[key]
        grown = min(2 * unconfirmed.batch_size, MAX_JOBS_AT_ONCE)
        unconfirmed.batch_size = 1 if reply.is_partial else grown
        if had_stored and not unconfirmed.stored:
            unconfirmed.due_s = 0.0
            if self.is_urgent:
                self._announce(voter, unconfirmed)

    def _announce(self, voter: str, unconfirmed: _Unconfirmed) -> None:
        if not unconfirmed.stored:
            self._take_jobs(unconfirmed)
        spans = (*self._page(unconfirmed.written), *self._page(unconfirmed.stored))
        if spans:
            unconfirmed.due_s = self._clock() + ANNOUNCE_EVERY_S
            self._send(voter, Announce(spans, self.is_urgent))

    def _take_jobs(self, unconfirmed: _Unconfirmed) -> None:
        if unconfirmed.jobs is None and self._store.is_ordered:
            unconfirmed.jobs = self._store.jobs()[::-1]
        for _ in range(MAX_JOBS_AT_ONCE if self.is_urgent else unconfirmed.batch_size):
            if unconfirmed.jobs and len(unconfirmed.stored) < MAX_SPANS:
                unconfirmed.stored |= self._store.heads(unconfirmed.jobs.pop())
                self._store.close_idle_jobs()

    def _page(self, heads: dict[StreamKey, int]) -> list[Span]:
        """Return the next spans to announce, rotating ``heads`` and dropping empty or unknown streams."""
        known, spans = self._known_jobs(), []
        for key in list(itertools.islice(heads, MAX_SPANS // 2)):
            head, span = heads.pop(key), Span(key, *self._store.span(key))
            if key.job_id in known and span.first < span.next:
                heads[key] = head
                spans.append(span)
        return spans


class HandoverPoller:
    """Polls other nodes for whether a majority of voters has confirmed all their history.

    A response echoes the request's time, from which its age is measured. ``clock`` returns monotonic seconds.
    """

    def __init__(
        self, *, send: Callable[[str, AskHandedOver], object], clock: Callable[[], float]
    ) -> None:
        self._send, self._clock = send, clock
        self._wanted_until_s: dict[str, float] = {}
        self._answers: dict[str, HandedOver] = {}
        self._due_s = 0.0

    def is_affirmed(self, node: str) -> bool:
        """Return whether a node recently reported a complete handover, and poll it for ``KEEP_ASKING_S``."""
        now_s = self._clock()
        put_newest(self._wanted_until_s, node, now_s + KEEP_ASKING_S, MAX_ASKED)
        response = self._answers.get(node)
        return bool(
            response and response.is_complete and 0 <= now_s - response.asked_s < ANSWER_VALID_S
        )

    def tick(self) -> None:
        now_s = self._clock()
        if now_s >= self._due_s:
            self._due_s = now_s + ASK_EVERY_S
            for node, until_s in list(self._wanted_until_s.items()):
                if now_s < until_s:
                    self._send(node, AskHandedOver(now_s))
                else:
                    del self._wanted_until_s[node]

    def take(self, node: str, answer: HandedOver) -> None:
        if answer.asked_s >= self._answers.get(node, answer).asked_s:
            put_newest(self._answers, node, answer, MAX_ASKED)

    def link_changed(self, peer: str) -> None:
        self._answers.pop(peer, None)
