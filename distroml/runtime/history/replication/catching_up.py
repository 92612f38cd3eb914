"""Delays reads of a job's history until this node has fetched the records it missed.

A node that was down or partitioned is missing what was recorded meanwhile, and a series with a gap looks
complete. So the first read of a job after a link comes up asks the peer how much it has, and waits
until this node has as much. From then on the peer pushes new records.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
from collections.abc import Callable, Iterable

from msgspec import Struct

from distroml.runtime.history.records import StreamKey
from distroml.runtime.history.replication.sync import Heads

COMPARISON_S = 3.0
"""How long a read waits for missing records. Later reads wait again only while those keep arriving."""
ASK_AGAIN_S = 0.5
POLL_S = 0.05


class _Comparison(Struct):
    """The progress of comparing one job's streams with one peer."""

    number: int
    """Request id, echoed in the reply: the reply to an earlier request may still be arriving."""
    asked_s: float | None = None
    """The time at which the request was last sent."""
    due: dict[StreamKey, int] = {}
    """The peer's head (next sequence number) of each stream."""
    replied: bool = False
    """Whether the reply is complete."""
    missing_before: float = math.inf
    """Number of records still missing when a reader timed out."""


class CatchingUp:
    """A read barrier that waits for a job's missing records, once per peer connection.

    Args:
        peers: returns the connected peers.
        ask: given a peer, a job id and a request id, requests the ends of that job's streams. Returns whether the
            request was sent.
        lacks: returns how many of a stream's records are missing locally, up to a sequence number.
        clock: returns monotonic seconds.
    """

    def __init__(
        self,
        *,
        peers: Callable[[], Iterable[str]],
        ask: Callable[[str, str, int], bool],
        lacks: Callable[[StreamKey, int], int],
        clock: Callable[[], float],
    ) -> None:
        self._peers, self._ask, self._lacks, self._clock = peers, ask, lacks, clock
        self._over: dict[str, set[str]] = {}
        """The jobs compared with each peer since its link came up."""
        self._open: dict[tuple[str, str], _Comparison] = {}
        """The unfinished comparisons, by peer and job."""
        self._numbers = itertools.count(1)
        self._news = asyncio.Event()

    @property
    def jobs(self) -> set[str]:
        """The ids of the jobs with an unfinished comparison."""
        return {job_id for _, job_id in self._open}

    def is_behind(self, job_id: str) -> bool:
        """Return whether records of a job that a reader has waited for are still missing."""
        comparisons = (self._open.get((peer, job_id)) for peer in self._peers())
        return any(comparison and self._missing(comparison) for comparison in comparisons)

    async def caught_up(self, job_id: str) -> None:
        """Wait up to ``COMPARISON_S`` until this node has all of a job's records that its connected peers report."""
        due_s = self._clock() + COMPARISON_S
        while waiting := self._waiting(job_id):
            if self._clock() >= due_s:
                self._release_reader(waiting, job_id)
                return
            self._news.clear()
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(POLL_S):
                    await self._news.wait()

    def _waiting(self, job_id: str) -> list[str]:
        """Return the connected peers with an unfinished comparison, and query those yet to reply."""
        waiting = []
        for peer in self._peers():
            if job_id in self._over.get(peer, ()):
                continue
            comparison = self._open.get((peer, job_id))
            if comparison is None:
                comparison = self._open[peer, job_id] = _Comparison(next(self._numbers))
            if not comparison.replied:
                self._ask_for(comparison, peer, job_id)
            if comparison.replied and self._missing(comparison) == 0:
                self._end(peer, job_id)
            else:
                waiting.append(peer)
        return waiting

    def _ask_for(self, comparison: _Comparison, peer: str, job_id: str) -> None:
        now_s = self._clock()
        asked = comparison.asked_s is not None and now_s - comparison.asked_s < ASK_AGAIN_S
        if not asked and self._ask(peer, job_id, comparison.number):
            comparison.asked_s = now_s

    def _missing(self, comparison: _Comparison) -> int:
        return sum(self._lacks(*due) for due in comparison.due.items())

    def _release_reader(self, waiting: Iterable[str], job_id: str) -> None:
        """Handle a reader's timeout: keep waiting for a peer in later reads only if its records are still arriving."""
        for peer in waiting:
            comparison = self._open[peer, job_id]
            missing = self._missing(comparison)
            if comparison.replied and missing < comparison.missing_before:
                comparison.missing_before = missing
            else:
                self._end(peer, job_id)

    def _end(self, peer: str, job_id: str) -> None:
        del self._open[peer, job_id]
        self._over.setdefault(peer, set()).add(job_id)

    def take(self, peer: str, heads: Heads) -> None:
        """Record a peer's stream heads, and the jobs for which its reply is complete."""
        for span in heads.spans:
            comparison = self._open.get((peer, span.key.job_id))
            if comparison is not None:
                comparison.due[span.key] = span.next
        for job_id in heads.complete:
            comparison = self._open.get((peer, job_id))
            if comparison is not None and comparison.number == heads.number:
                comparison.replied = True
        self._news.set()

    def written(self) -> None:
        """Wake waiting readers because new records have become readable."""
        self._news.set()

    def reset(self) -> None:
        """Discard all comparisons, which are stale once this node stops receiving all records."""
        self._over.clear()
        self._open.clear()
        self._news.set()

    def link_changed(self, peer: str) -> None:
        """Discard the comparisons with a peer whose link came up or went down."""
        self._over.pop(peer, None)
        for key in [key for key in self._open if key[0] == peer]:
            del self._open[key]
        self._news.set()

    def forget(self, job_id: str) -> None:
        """Discard the comparisons of a removed job."""
        for jobs in self._over.values():
            jobs.discard(job_id)
        for key in [key for key in self._open if key[1] == job_id]:
            del self._open[key]
