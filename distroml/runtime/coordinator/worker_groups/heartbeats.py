"""Forwarding of heartbeats to the leader, which tracks them in memory and logs only expiries.

A new leader has seen no heartbeats, so every worker's timeout starts again.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable

import msgspec

from distroml.common.decoders import MsgpackDecoder
from distroml.common.wakeups import pause
from distroml.consensus.raft.driver import RaftNode
from distroml.consensus.raft.types import NotLeader
from distroml.consensus.state import ClusterState
from distroml.consensus.transport.peers import Channel, PeerLinks
from distroml.errors import UNDECODABLE, DistroMLError, Unavailable
from distroml.model.commands import AnyCommand, Outcome
from distroml.runtime.coordinator.worker_groups.expiry import Heartbeat, HeartbeatAges, abandoned

TICK_S = 0.5
LOG_TIMEOUT_S = 2.0
MAX_DECISIONS_PER_TICK = 32

_decoder = MsgpackDecoder(Heartbeat)
_log = logging.getLogger(__name__)


class Heartbeats:
    """The heartbeat service: every node forwards heartbeats, and the leader expires silent workers."""

    def __init__(
        self,
        raft: RaftNode,
        links: PeerLinks,
        state: Callable[[], ClusterState],
        propose: Callable[[AnyCommand, float], Awaitable[Outcome]],
    ) -> None:
        self._raft = raft
        self._links = links
        self._state = state
        self._propose = propose
        self._silences = HeartbeatAges()
        self._term = 0

    def take(self, heartbeat: Heartbeat) -> None:
        """Forward a worker's heartbeat to the leader, or record it if this node is the leader.

        Raises:
            Unavailable: no leader is known or connected.
        """
        leader, frame = self._raft.leader, msgspec.msgpack.encode(heartbeat)
        if self._raft.is_leader:
            self._silences.heard(heartbeat)
        elif leader is None or not self._links.send(leader, Channel.HEARTBEAT, frame):
            raise Unavailable("This node reaches no leader; send the heartbeat to another node.")

    def on_frame(self, peer: str, body: bytes) -> None:
        """Record a heartbeat that another node has forwarded."""
        with contextlib.suppress(*UNDECODABLE):
            self._silences.heard(_decoder.decode(body))

    async def run(self) -> None:
        """Check for silent workers and abandoned groups every ``TICK_S`` until cancelled."""
        while True:
            await pause(TICK_S)
            try:
                await self.tick()
            except (DistroMLError, NotLeader, TimeoutError) as error:
                _log.debug("nothing was decided about groups of workers: %r", error)

    async def tick(self) -> None:
        """Expire silent workers and remove abandoned groups.

        Silence is counted in ticks at which a majority confirmed this leader, and not by the clock. So the time
        in which it was frozen or cut off is not held against workers.
        """
        groups = self._state().worker_groups
        if not (groups and await self._surely_leads()):
            return
        if (term := self._raft.status().term) != self._term:
            self._term, self._silences = term, HeartbeatAges()
        expired = self._silences.advance(groups, TICK_S)
        for command in expired[:MAX_DECISIONS_PER_TICK]:
            _log.info(
                "group %s/%s: no heartbeat of ranks %s",
                command.project,
                command.group,
                sorted(command.sessions),
            )
        due: list[AnyCommand] = [*expired, *abandoned(groups, time.time())]
        await asyncio.gather(
            *(self._propose(command, LOG_TIMEOUT_S) for command in due[:MAX_DECISIONS_PER_TICK])
        )

    async def _surely_leads(self) -> bool:
        if self._raft.is_leader:
            await self._raft.read_index(LOG_TIMEOUT_S)
        return self._raft.is_leader
