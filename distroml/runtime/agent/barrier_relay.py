"""Relay of barrier messages between local workers and the leader; the logic is in ``barrier``.

::

    worker ── Arrive ──> agent ── Arrived ──> leader      one frame per agent, once all its ranks have arrived
    worker <─ Released ─ agent <─ Released ── leader      one frame per agent
    worker <─ Awaited ── agent <─ Awaited ─── leader      where an agent repeats: who is missing

The frames have a channel of their own on the control lane: history that streams by does not hold
them up. An agent that waits resends after ``REPEAT.first_s``, then with backoff, and at once if the
leader or the link to it is new.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from typing import Protocol

import msgspec

from distroml.common.backoff import Backoff
from distroml.common.decoders import MsgpackDecoder
from distroml.consensus.state import ClusterState
from distroml.consensus.transport.frames import Channel
from distroml.errors import UNDECODABLE
from distroml.runtime.control import messages as control
from distroml.runtime.control.barrier import (
    MAX_EARLY,
    AgentBarriers,
    Arrived,
    Asked,
    Awaited,
    Barrier,
    BarrierMessage,
    BarrierMessageRejected,
    LeaderBarriers,
    Outgoing,
    Released,
    Rosters,
    RunGeneration,
    is_future_generation,
)

REPEAT = Backoff(first_s=0.25, limit_s=1.0)
"""How long an agent waits for a reply before it resends."""


class _Links(Protocol):
    def send(self, peer: str, channel: Channel, body: bytes) -> bool: ...


class _Raft(Protocol):
    @property
    def leader(self) -> str | None: ...


class BarrierRelay:
    """One node's barrier endpoint, which tracks local arrivals and, on the leader, all nodes' arrivals.

    Args:
        state: returns the replicated state, which lists the members of each generation.
        told: called with a generation, some of its local ranks, and the message to send them.
        monotonic: returns monotonic time in seconds.
    """

    def __init__(
        self,
        *,
        node: str,
        links: _Links,
        raft: _Raft,
        state: Callable[[], ClusterState],
        told: Callable[[RunGeneration, tuple[int, ...], control.Released | control.Awaited], None],
        monotonic: Callable[[], float],
    ) -> None:
        self._node, self._links, self._raft = node, links, raft
        self._state, self._tell, self._monotonic = state, told, monotonic
        self._standing = AgentBarriers()
        self._gatherings = LeaderBarriers()
        self._rosters = Rosters()
        self._early: dict[tuple[Barrier, int], int] = {}
        """Values of ranks that arrived before their generation appeared in the state."""
        self._decoder: MsgpackDecoder[BarrierMessage] = MsgpackDecoder(BarrierMessage)
        self._timer: asyncio.TimerHandle | None = None
        self._pause_s = REPEAT.first_s
        self.counters: dict[str, int] = {}
        """Event counts: ``arrivals``, ``releases``, ``repeats``, ``asks`` and ``refused_<reason>``."""

    # --- what happens here ---

    def arrive(self, barrier: Barrier, rank: int, value: int) -> None:
        """Record a local rank's arrival at a barrier.

        An arrival for a finished generation is dropped. One for a future generation is buffered until that generation
        appears in the state.

        Raises:
            BarrierMessageRejected: the rank is already waiting at ``barrier.MAX_OPEN`` barriers.
        """
        state, generation = self._state(), barrier.generation
        roster = self._rosters.of(state, generation)
        if roster is None and is_future_generation(state.jobs.get(generation.job_id), generation):
            if len(self._early) < MAX_EARLY:
                self._early.setdefault((barrier, rank), value)
            else:
                self._count("refused_too_many_early")
            return
        if roster is None or rank not in roster.get(self._node, ()):
            self._count("refused_stale")
            return
        message = self._standing.arrive(barrier, rank, value)
        if isinstance(message, Released):
            self._release(message, (rank,))
            return
        if self._timer is None:
            self._arm()
        # The leader has no use for the message until all local ranks have arrived.
        if len(message.ranks) == len(roster[self._node]):
            self._to_leader(message)

    def on_frame(self, peer: str, body: bytes) -> None:
        """Handle a frame received on ``Channel.BARRIER``."""
        try:
            message = self._decoder.decode(body)
        except UNDECODABLE:
            self._count("refused_garbage")
            return
        self._take(peer, message)

    def on_leader_change(self) -> None:
        """Resend pending arrivals, since the leader may have changed."""
        self._pause_s = REPEAT.first_s
        self._resend(self._standing.unanswered())

    def on_link(self, peer: str) -> None:
        """Resend pending arrivals if the reconnected peer is the leader, which may have missed them."""
        if peer == self._raft.leader:
            self.on_leader_change()

    def on_applied(self) -> None:
        """Process early arrivals and drop the barriers of finished generations after a state change."""
        early, self._early = self._early, {}
        for (barrier, rank), value in early.items():
            try:
                self.arrive(barrier, rank, value)
            except BarrierMessageRejected as error:
                self._count(f"refused_{error.reason}")
        if not len(self._rosters):
            return
        over = self._rosters.forget(self._state())
        if over:
            self._standing.forget(over)
            self._gatherings.forget(over)

    def close(self) -> None:
        """Stop repeating messages."""
        if self._timer is not None:
            self._timer.cancel()

    def missing(self) -> dict[Barrier, tuple[int, ...]]:
        """Return the ranks that each barrier coordinated by this node is still waiting for."""
        return self._gatherings.missing()

    # --- messages ---

    def _take(self, peer: str, message: BarrierMessage) -> None:
        roster = self._rosters.of(self._state(), message.barrier.generation)
        if roster is None:
            # The generation is finished or not known here yet. A waiting agent will resend.
            self._count("refused_stale")
            return
        try:
            match message:
                case Arrived():
                    self._count("arrivals")
                    now_s = self._monotonic()
                    self._send_all(self._gatherings.arrived(roster, peer, message, now_s))
                case Released():
                    self._on_released(message)
                    self._send_all(self._gatherings.released(message))
                case Awaited():
                    self._wait_on(message)
                case Asked():
                    known = self._standing.answer(message)
                    self._send_all([(peer, known)] if known else [])
        except BarrierMessageRejected as error:
            self._count(f"refused_{error.reason}")

    def _on_released(self, message: Released) -> None:
        ranks = self._standing.release(message)
        if ranks:
            self._count("releases")
            self._release(message, ranks)

    def _release(self, message: Released, ranks: tuple[int, ...]) -> None:
        generation, name = message.barrier.generation, message.barrier.name
        released = control.Released(generation=generation.number, name=name, value=message.value)
        self._tell(generation, ranks, released)

    def _wait_on(self, message: Awaited) -> None:
        ranks = self._standing.waiting(message.barrier)
        if ranks:
            generation, name = message.barrier.generation, message.barrier.name
            awaited = control.Awaited(
                generation=generation.number, name=name, missing=message.missing
            )
            self._tell(generation, ranks, awaited)

    def _arm(self) -> None:
        self._timer = asyncio.get_running_loop().call_later(self._pause_s, self._repeat)

    def _repeat(self) -> None:
        self._timer = None
        if not len(self._standing):
            self._pause_s = REPEAT.first_s
            return
        overdue = self._standing.repeat()
        self._pause_s = REPEAT.after(self._pause_s) if overdue else REPEAT.first_s
        self._arm()
        self._resend(overdue)

    def _resend(self, messages: Iterable[Arrived]) -> None:
        for message in messages:
            self._count("repeats")
            self._to_leader(message)

    def _to_leader(self, message: Arrived) -> None:
        leader = self._raft.leader
        if leader is not None:
            self._send_all([(leader, message)])

    def _send_all(self, outgoing: Iterable[Outgoing]) -> None:
        encoded: tuple[BarrierMessage, bytes] | None = None
        for node, message in outgoing:
            if isinstance(message, Asked):
                self._count("asks")
            if node == self._node:
                self._take(node, message)
                continue
            if encoded is None or encoded[0] is not message:
                encoded = (message, msgspec.msgpack.encode(message))
            self._links.send(node, Channel.BARRIER, encoded[1])

    def _count(self, event: str) -> None:
        self.counters[event] = self.counters.get(event, 0) + 1
