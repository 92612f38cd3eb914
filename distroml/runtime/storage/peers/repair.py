"""The leader's repair loop, which replaces lost replicas of checkpoints and blobs alike.

Level-triggered, with no state that a new leader would need: each round takes the items not checked
since the nodes last changed, asks all nodes what they have, and copies what is under-replicated. Work
that a crash interrupts is found again. A node that is only briefly unavailable is waited for, and
nothing is copied meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping, Set
from typing import Any, Generic, TypeVar

from msgspec import Struct
from msgspec.structs import replace

from distroml.common.tasks import cancel_all
from distroml.consensus.state import ClusterState
from distroml.model import Node, NodeStatus

ROUND_INTERVAL_S = 2.0
"""The pause between two repair rounds, with up to 25% jitter."""
ABSENCE_GRACE_S = 10.0
"""How long repair waits for an unreachable node before replacing its copies."""
ITEMS_PER_ROUND = 32
RETRY_S = 5.0
"""How long until a checkpoint or tree with missing copies is checked again."""
RECHECK_S = 120.0
"""Interval between checks of a fully replicated item while membership is stable; disks can lose files."""
_log = logging.getLogger(__name__)
_Item = TypeVar("_Item")


class Check(Struct, frozen=True):
    """The result of the last check of one item's replicas."""

    nodes: Mapping[str, Node]
    """The records of the nodes that were reachable during the check."""
    lacking: int
    lost: int
    """The number of files that no node had."""
    again_s: float
    holders: frozenset[str] = frozenset()
    """The nodes that hold part of the item or were told to fetch it."""
    missed: frozenset[str] = frozenset()
    """Earlier holders that did not report their copy, perhaps by being slow. Set only while files are lost."""
    unasked: frozenset[str] = frozenset()
    """Nodes that were members when a loss was noticed and were not queried since. Set only while files are lost."""

    def following(self, before: Check | None, listed: Iterable[str]) -> Check:
        """Return this check with the nodes that may still have its lost files.

        Args:
            before: the item's previous check, if any.
            listed: the cluster's current nodes.
        """
        if not self.lost:
            return self
        suspects = before.unasked if before and before.lost >= self.lost else frozenset(listed)
        missed = (before.holders | before.missed) - self.holders if before else frozenset()
        return replace(self, missed=missed, unasked=suspects.difference(self.nodes))

    def relies_on(self, nodes: Set[str]) -> set[str]:
        """Return the draining or dead ``nodes`` whose removal could leave the item with too few copies."""
        holders = self.holders.intersection(nodes)
        counted = {
            node
            for node in holders
            if self.lacking or node not in self.nodes or self.nodes[node].status is NodeStatus.ALIVE
        }
        return counted | (self.unasked | self.missed).intersection(nodes)


class RepairLoop(ABC, Generic[_Item]):
    """Base class of the loops that check and repair replicas. Runs on every node but acts only on the leader.

    Args:
        reachable: returns this node and its connected peers.
        monotonic: a monotonic clock, in seconds.
    """

    def __init__(
        self,
        reachable: Callable[[], set[str]],
        state: Callable[[], ClusterState],
        leads: Callable[[], bool],
        monotonic: Callable[[], float],
    ) -> None:
        self._reachable = reachable
        self._state, self._leads, self._monotonic = state, leads, monotonic
        self._checks: dict[str, Check] = {}
        self._turn = 0
        self._turns: dict[str, int] = {}
        """The round since which each item has been waiting for its next check."""
        self._absences = _Absences()
        self.task: asyncio.Task[None] | None = None
        self.counts = {"restored": 0, "failed": 0}

    @property
    def lacking(self) -> int:
        """The number of missing copies at the last checks; 0 if this node is not the leader.

        Each item not checked since a drain started counts as one, because operators stop the node once this reaches 0.
        """
        state = self._state()
        draining = {
            name for name, node in state.nodes.items() if node.status is NodeStatus.DRAINING
        }
        listed = self._items(state) if draining and self._leads() else ()
        unseen = sum(
            (check := self._checks.get(item)) is None
            or any(
                check.nodes[node].status is NodeStatus.ALIVE
                for node in draining & check.nodes.keys()
            )
            for item in listed
        )
        return unseen + sum(check.lacking for check in self._checks.values())

    @property
    def lost(self) -> int:
        """The number of files that no node had at the last checks; 0 if this node is not the leader."""
        return sum(check.lost for check in self._checks.values())

    def checks(self) -> dict[str, Check | None]:
        """Return this leader's last check of each replicated item, or None for unchecked items."""
        return {name: self._checks.get(name) for name in self._items(self._state())}

    def is_held_without(self, item: str, node: str) -> bool:
        """Return whether ``item`` was complete at its last check and does not depend on ``node``."""
        check = self._checks.get(item)
        return check is not None and not check.lost and not check.relies_on({node})

    def start(self) -> None:
        """Start the repair loop."""
        self.task = asyncio.create_task(self._run(), name="upkeep")

    async def stop(self) -> None:
        """Stop the repair loop."""
        if self.task is not None:
            await cancel_all([self.task])

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(ROUND_INTERVAL_S * random.SystemRandom().uniform(0.75, 1.25))
            try:
                await self.round()
            except Exception:  # one failed round must not end upkeep
                _log.exception("copies could not be checked and repaired")

    async def round(self) -> None:
        """Check and repair up to ``ITEMS_PER_ROUND`` of the items that are due."""
        if not self._leads():
            self._checks.clear()
            self._absences.clear()
            return
        now_s, state = self._monotonic(), self._state()
        listed = self._items(state)
        self._checks = {name: check for name, check in self._checks.items() if name in listed}
        self._turns = {name: self._turns.get(name, self._turn) for name in listed}
        self._turn += 1
        reachable = self._reachable()
        if self._absences.wait(state.nodes, reachable, now_s):
            return
        nodes = {name: node for name, node in state.nodes.items() if name in reachable}
        due = [name for name in listed if self._is_due(name, nodes, now_s)]
        draining = {name for name, node in nodes.items() if node.status is NodeStatus.DRAINING}
        # There may always be more due than fit, so those that have lost a copy go first, and then those that have waited longest.
        due.sort(key=lambda name: (not self._has_lost_holder(name, reachable), self._turns[name]))
        if draining:
            due.sort(key=lambda name: not self._holds_up(name, draining))
        for name in due[:ITEMS_PER_ROUND]:
            if self._leads():
                check = await self._repair(listed[name], nodes)
                self._checks[name] = check.following(self._checks.get(name), state.nodes)
                self._turns[name] = self._turn

    def _has_lost_holder(self, name: str, reachable: Set[str]) -> bool:
        check = self._checks.get(name)
        return check is not None and not check.holders <= reachable

    def _holds_up(self, name: str, draining: Set[str]) -> bool:
        check = self._checks.get(name)
        return check is None or bool(check.relies_on(draining))

    def _is_due(self, name: str, nodes: Mapping[str, Node], now_s: float) -> bool:
        check = self._checks.get(name)
        return check is None or check.nodes != nodes or now_s >= check.again_s

    @abstractmethod
    def _items(self, state: ClusterState) -> Mapping[str, _Item]:
        """Return the items to replicate, keyed by unique name."""

    @abstractmethod
    async def _repair(self, item: _Item, nodes: Mapping[str, Node]) -> Check:
        """Check one item's replicas on ``nodes``, create the missing copies, and return the result."""


class Evacuation:
    """Determines which draining or dead nodes may still hold needed copies.

    Items created after a drain started have no copies on that node, so a stream of new items cannot delay its removal.
    """

    def __init__(self, rounds: RepairLoop[Any]) -> None:
        self._rounds = rounds
        self._unchecked: dict[str, frozenset[str]] = {}
        """The items that were unchecked when each node was first seen draining."""

    def still_needed(self, draining: Set[str]) -> set[str]:
        """Return the nodes that must not be removed yet. ``draining`` must contain all draining nodes."""
        checks = self._rounds.checks() if draining else {}
        unchecked = frozenset(name for name, check in checks.items() if check is None)
        self._unchecked = {node: self._unchecked.get(node, unchecked) for node in draining}
        needed = {node for node, old in self._unchecked.items() if not old.isdisjoint(unchecked)}
        return needed.union(*(check.relies_on(draining) for check in checks.values() if check))


class _Absences:
    """Tracks how long nodes have been unreachable, so that repair can wait out short absences."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}
        """The start of each node's absence; cleared once the node has been back for ``ABSENCE_GRACE_S``."""
        self._back_s: dict[str, float] = {}

    def clear(self) -> None:
        self._since_s.clear()
        self._back_s.clear()

    def wait(self, nodes: Mapping[str, Node], reachable: set[str], now_s: float) -> bool:
        """Update the absences, and return whether an unreachable node is still within its grace period."""
        for name in [name for name in self._since_s if name not in nodes]:
            del self._since_s[name]
            self._back_s.pop(name, None)
        absent_since_s = []
        for name, node in nodes.items():
            if name in reachable:
                if (
                    name in self._since_s
                    and now_s - self._back_s.setdefault(name, now_s) >= ABSENCE_GRACE_S
                ):
                    del self._since_s[name], self._back_s[name]
            elif node.status is not NodeStatus.LEFT:
                self._back_s.pop(name, None)
                absent_since_s.append(self._since_s.setdefault(name, now_s))
        return any(now_s - since_s < ABSENCE_GRACE_S for since_s in absent_since_s)
