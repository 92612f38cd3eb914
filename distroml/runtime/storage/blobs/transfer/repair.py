"""Re-replication of code, working directories and dataset indexes that lost copies. Runs on the leader."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Mapping, Set

from distroml.consensus.accounting import inventory
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError
from distroml.model import Node, NodeStatus
from distroml.model.jobs.leftovers import Leftover, jobs_with_files
from distroml.runtime.storage.blobs import roots
from distroml.runtime.storage.blobs.roots import Root
from distroml.runtime.storage.blobs.transfer.exchange import BlobExchange, RequestHandler
from distroml.runtime.storage.peers import placement
from distroml.runtime.storage.peers.repair import RECHECK_S, RETRY_S, Check, RepairLoop

_log = logging.getLogger(__name__)


class TreeRepair(RepairLoop[Root]):
    """Checks and repairs the replicas of trees. A replica counts only if it has all of the tree's blobs.

    Args:
        own: this node's request handler, which is called directly instead of through ``exchange``.
    """

    def __init__(
        self,
        node: str,
        voters: Set[str],
        *,
        own: RequestHandler,
        exchange: BlobExchange,
        state: Callable[[], ClusterState],
        leads: Callable[[], bool],
        monotonic: Callable[[], float],
    ) -> None:
        super().__init__(lambda: {node, *exchange.connected()}, state, leads, monotonic)
        self._node, self._voters = node, voters
        self._own, self._exchange = own, exchange
        self._leftovers: Mapping[str, Leftover] = {}
        self._of_leftovers: dict[str, Root] = {}
        """The cached repair items of removed jobs, which are numerous and rarely change."""

    def _items(self, state: ClusterState) -> dict[str, Root]:
        items = roots.replicated(job for job in state.jobs.values() if job.spec.code or job.folder)
        items |= {tree: roots.index_root(tree) for tree in roots.indexes_of(state)}
        if state.leftovers is not self._leftovers:
            self._leftovers = state.leftovers
            self._of_leftovers = roots.replicated(jobs_with_files(state.leftovers), removed=True)
        loose = {tree: roots.loose_root(tree) for tree in inventory.loose_trees(state)}
        items |= {
            tree: root for tree, root in (loose | self._of_leftovers).items() if tree not in items
        }
        return items

    async def _repair(self, item: Root, nodes: Mapping[str, Node]) -> Check:
        replies = await asyncio.gather(*(self._has(node, item.tree) for node in nodes))
        holders = {node for node, has in zip(nodes, replies, strict=True) if has}
        # Even if no node has the whole tree, its blobs may be spread over several nodes.
        if not holders and await self._make(self._node, item.tree, None):
            holders.add(self._node)
        staying = {name for name, node in nodes.items() if node.status is NodeStatus.ALIVE}
        copies = placement.wanted(item.replicas, len(staying))
        locations = placement.locations_of(nodes)
        for repair in placement.repairs(
            item.key, holders, staying, copies, self._voters, locations
        ):
            if await self._make(repair.target, item.tree, repair.sources[0]):
                holders.add(repair.target)
        lacking = (
            placement.lacking(holders, staying, copies, self._voters, locations) if holders else 0
        )
        pause_s = RETRY_S if lacking else RECHECK_S * random.SystemRandom().uniform(0.75, 1.25)
        again_s = self._monotonic() + pause_s
        return Check(nodes, lacking, int(not holders), again_s, frozenset(holders))

    async def _has(self, node: str, tree: str) -> bool:
        if node != self._node:
            return await self._exchange.has(node, tree, whole=True)
        try:
            return await self._own.holds(tree, whole=True) is not None
        except DistroMLError:
            return False

    async def _make(self, node: str, tree: str, source: str | None) -> bool:
        """Have ``node`` fetch a tree, trying ``source`` first, and return whether that succeeded."""
        try:
            if node == self._node:
                await self._own.keep(tree, source)
            else:
                await self._exchange.keep(node, tree, source)
        except DistroMLError as error:
            self.counts["failed"] += 1
            _log.warning("blobs: %s", error)
            return False
        self.counts["restored"] += 1
        _log.info("blobs: node %s has a copy of the tree %s now", node, tree)
        return True
