"""The leader's repair of committed checkpoints: lost replicas are made again."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterator, Mapping, Set
from functools import partial

from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, StoreError
from distroml.model import Checkpoint, CheckpointStatus, Node, NodeStatus
from distroml.runtime.checkpoint.replicas.exchange import Exchange
from distroml.runtime.checkpoint.replicas.fetching import Fetcher
from distroml.runtime.checkpoint.replicas.gathering import (
    CheckpointGatherer,
    manifest_file,
    shard_files,
)
from distroml.runtime.checkpoint.replicas.local import LocalReplicas
from distroml.runtime.checkpoint.replicas.wire import ABSENT, File
from distroml.runtime.storage.peers import placement
from distroml.runtime.storage.peers.placement import Repair
from distroml.runtime.storage.peers.repair import (
    RECHECK_S,
    RETRY_S,
    Check,
    Rounds,
)
from distroml.runtime.storage.peers.rpc import RpcError
from distroml.runtime.storage.stores.opening import LOCAL

COPIES_AT_ONCE = 2
"""Copies that are made at a time. Restores and new checkpoints come first."""

_log = logging.getLogger(__name__)
_Kept = tuple[Checkpoint, int | None]
"""A checkpoint, with the copies that its job wants."""


class CheckpointRepair(Rounds[_Kept]):
    """Checks and repairs the copies of checkpoints.

    Args:
        voters: nodes that all others have links with.
    """

    def __init__(
        self,
        node: str,
        voters: Set[str],
        *,
        own: LocalReplicas,
        exchange: Exchange,
        fetcher: Fetcher,
        gatherer: CheckpointGatherer,
        state: Callable[[], ClusterState],
        leads: Callable[[], bool],
        monotonic: Callable[[], float],
    ) -> None:
        super().__init__(lambda: {node, *exchange.connected()}, state, leads, monotonic)
        self._node, self._voters = node, voters
        self._own, self._exchange = own, exchange
        self._fetcher, self._gatherer = fetcher, gatherer
        self._places = asyncio.Semaphore(COPIES_AT_ONCE)

    def _items(self, state: ClusterState) -> dict[str, _Kept]:
        return {one.directory: (one, replicas) for one, replicas in _listed(state)}

    async def _repair(self, item: _Kept, nodes: Mapping[str, Node]) -> Check:
        checkpoint, replicas = item
        lacking = lost = 0
        try:
            held_by = await self._holders(checkpoint)
        except DistroMLError as error:
            _log.error("copies of step %d cannot be checked: %s", checkpoint.step, error)
            lost, held_by = 1, {}
        staying = {name for name, node in nodes.items() if node.status is NodeStatus.ALIVE}
        copies = placement.wanted(replicas, len(staying))
        locations = placement.locations_of(nodes)
        making = []
        having = {node for holders in held_by.values() for node in holders}
        for file, holders in held_by.items():
            if not holders:
                _log.error("copies: no node that can be reached has %s", file.path)
                lost += 1
                continue
            lacking += placement.lacking(holders, staying, copies, self._voters, locations)
            repairs = placement.repairs(
                file.path, holders, staying, copies, self._voters, locations
            )
            making += [self._make(checkpoint, file, one) for one in repairs]
            having.update(one.target for one in repairs)
        lacking -= sum(await asyncio.gather(*making))
        pause_s = (
            RETRY_S if lacking or lost else RECHECK_S * random.SystemRandom().uniform(0.75, 1.25)
        )
        return Check(nodes, lacking, lost, self._monotonic() + pause_s, frozenset(having))

    async def _holders(self, checkpoint: Checkpoint) -> dict[File, set[str]]:
        manifest = await self._gatherer.manifest(checkpoint, patience_s=0.0)
        files = [manifest_file(checkpoint), *shard_files(checkpoint, manifest)]
        found = await self._fetcher.sizes(files)
        here = await self._own.run(partial(self._own.sizes, files))
        for file, size in zip(files, here, strict=True):
            found[file][self._node] = size
        return {
            file: {node for node, size in sizes.items() if size != ABSENT}
            for file, sizes in found.items()
        }

    async def _make(self, checkpoint: Checkpoint, file: File, repair: Repair) -> bool:
        """Request one copy, and return whether it was made."""
        async with self._places:
            if checkpoint.directory not in {one.directory for one, _ in _listed(self._state())}:
                return True  # it is not needed any more
            try:
                if repair.target == self._node:
                    await self._fetcher.fetch(file, repair.sources)
                else:
                    await self._exchange.keep(repair.target, file, repair.sources)
            except (RpcError, StoreError) as error:
                self.counts["failed"] += 1
                _log.warning("copies: %s is not copied yet: %s", file.path, error)
                return False
            self.counts["restored"] += 1
            _log.info("copies: node %s has a copy of %s now", repair.target, file.path)
            return True


def _listed(state: ClusterState) -> Iterator[_Kept]:
    """Checkpoints whose files are needed and kept by the nodes, with the copies that their jobs want."""
    for job in state.jobs.values():
        begun = [job.initial] if job.initial is not None and not job.terminal else []
        for one in (*begun, *job.checkpoints):
            if one.store == LOCAL and one.status is CheckpointStatus.COMMITTED:
                yield one, job.spec.checkpointing.replicas
