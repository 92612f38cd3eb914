"""Registers a node with the cluster at startup, and deregisters it gracefully at shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import os

from distroml.consensus.proposer import JOINING_TIMEOUT_S, Proposer
from distroml.consensus.raft.driver import RaftNode
from distroml.consensus.raft.types import NotLeader, Overloaded
from distroml.consensus.replica import Replica
from distroml.errors import ConfigError, TooManyRequests, Unavailable
from distroml.model import NodeStatus
from distroml.model.commands import RegisterNode, SetNodeStatus
from distroml.model.nodes.names import LAUNCHER
from distroml.node.config.checked import NodeConfig
from distroml.runtime.agent.assignment import ranks_here, saves_here

DEREGISTER_TIMEOUT_S = 2.0
"""How long a stopping node tries to notify the cluster before it exits anyway."""
MOVE_TIMEOUT_S = 5.0
"""How long a stopping node waits for its ranks to move elsewhere at a step boundary."""
SAVE_TIMEOUT_S = 20.0
"""The additional wait for ranks that must first save state that no other rank has."""
LEAVE_MARGIN_S = 1.0
LEAVE_LIMIT_S = MOVE_TIMEOUT_S + SAVE_TIMEOUT_S + 2 * DEREGISTER_TIMEOUT_S + LEAVE_MARGIN_S
"""Upper bound on ``Registration.leave``: all its waits, plus a margin."""
REGISTER_TIMEOUT_S = 5.0
REGISTER_PAUSE_S = 0.05
"""The pause between registration attempts while there is no leader."""

_log = logging.getLogger("distroml.node")


class Reincarnate(Exception):
    """A request to restart the node with an incarnation number of ``at_least`` or higher.

    It is raised if the cluster has already seen the current number, or has removed the node.
    """

    def __init__(self, at_least: int) -> None:
        super().__init__(f"the cluster has seen incarnation {at_least - 1}")
        self.at_least = at_least


class Registration:
    """The cluster membership of one incarnation of this node, from registering to leaving."""

    def __init__(
        self,
        config: NodeConfig,
        incarnation: int,
        *,
        raft: RaftNode,
        replica: Replica,
        proposer: Proposer,
    ) -> None:
        self._config = config
        self._incarnation = incarnation
        self._raft = raft
        self._replica = replica
        self._proposer = proposer
        self._applied = asyncio.Event()
        self.done = False
        """Whether the cluster knows this incarnation."""

    async def register(self, workers_since: int = 0) -> None:
        """Register this incarnation with the cluster, retrying until a leader accepts it.

        Until then, the node gets no ranks and proposes nothing else.

        Args:
            workers_since: the incarnation that spawned the workers still running, or 0 if none.

        Raises:
            Reincarnate: the cluster has seen this incarnation, or a later one, before.
            ConfigError: the cluster is full.
        """
        command = RegisterNode(
            name=self._config.name,
            incarnation=self._incarnation,
            http=self._config.http_url,
            slots=self._config.slots,
            workers_since=workers_since,
            labels=self._config.labels if LAUNCHER in os.environ else {},
        )
        fresh, last_error = False, ""
        while not self.done:
            try:
                fresh = fresh or await self._is_fresh()
                outcome = await self._proposer.propose(command, JOINING_TIMEOUT_S)
            except (Unavailable, TooManyRequests, NotLeader, Overloaded, TimeoutError) as error:
                if str(error) != last_error:
                    last_error = str(error)
                    _log.info("not registered yet: %s", last_error or "no response from the leader")
                await asyncio.sleep(REGISTER_PAUSE_S)
                continue
            if outcome.error == TooManyRequests.slug:
                raise ConfigError(f"The cluster refuses this node: {outcome.detail}")
            if outcome.error:
                raise Reincarnate(max(self._known_incarnation(), self._incarnation) + 1)
            self.done = self._proposer.registered = True

    async def _is_fresh(self) -> bool:
        """Return True if this incarnation number is unused. Otherwise raise Reincarnate.

        A node whose data directory was lost counts from 1 again. If it reused an incarnation, it
        would receive the outcomes of that incarnation's proposals, and its reports would be
        considered stale.
        """
        await self._raft.read_index(REGISTER_TIMEOUT_S)
        if self._known_incarnation() >= self._incarnation:
            raise Reincarnate(self._known_incarnation() + 1)
        return True

    def _known_incarnation(self) -> int:
        state, name = self._replica.state, self._config.name
        seen, proposer = state.nodes.get(name), state.proposers.get(name)
        return max(seen.incarnation if seen else 0, proposer.incarnation if proposer else 0)

    def on_applied(self) -> None:
        """Wake ``leave`` so that it checks the changed state for remaining ranks."""
        self._applied.set()

    def superseded(self) -> str | None:
        """Return an error message if another process has registered under this node's name, else None."""
        known = self._known_incarnation()
        if not self.done or known <= self._incarnation:
            return None
        return (
            f"another process has registered as '{self._config.name}' (incarnation {known}); "
            "names must be unique, and only one process may run per name"
        )

    async def leave(self, within_s: float | None = None) -> None:
        """Wait a bounded time for this node's ranks to move elsewhere, then deregister from the cluster.

        The leader learns from the reports that this node is stopping. It moves the ranks if there is capacity, has them
        save a checkpoint if no other rank has their state, and otherwise ends their generation at once.

        Args:
            within_s: the time that ranks get to move or save, replacing ``MOVE_TIMEOUT_S`` and ``SAVE_TIMEOUT_S``.
        """
        with contextlib.suppress(TimeoutError):
            await self._ranks_taken_away(within_s or MOVE_TIMEOUT_S)
        if not within_s and saves_here(self._replica.state, self._config.name, self._incarnation):
            with contextlib.suppress(TimeoutError):
                await self._ranks_taken_away(SAVE_TIMEOUT_S)
        goodbye = SetNodeStatus(
            name=self._config.name,
            incarnation=self._incarnation,
            status=NodeStatus.LEFT,
            reason="stopped by request",
        )
        with contextlib.suppress(Unavailable, TooManyRequests, TimeoutError):
            await self._proposer.propose(goodbye, DEREGISTER_TIMEOUT_S)
            await self._ranks_taken_away(DEREGISTER_TIMEOUT_S)

    async def _ranks_taken_away(self, timeout_s: float) -> None:
        """Wait until the leader, which may be this node, has unassigned all of this node's ranks.

        Their generations are then recorded as ending because this node left, not because its workers were killed.
        """
        async with asyncio.timeout(timeout_s):
            while ranks_here(self._replica.state, self._config.name, self._incarnation):
                self._applied.clear()
                await self._applied.wait()
