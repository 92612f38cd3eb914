"""Re-replication of committed checkpoints that have lost copies. Runs on the leader."""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import Callable, Iterable, Mapping, Set
from functools import partial

from msgspec import Struct

from distroml.consensus.accounting import inventory
from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, StoreError
from distroml.model import Checkpoint, Job, Node, NodeStatus
from distroml.model.jobs.leftovers import Leftover, jobs_with_files
from distroml.runtime.checkpoint.replicas.cluster_store import ClusterStore
from distroml.runtime.checkpoint.replicas.exchange import Exchange
from distroml.runtime.checkpoint.replicas.fetching import Fetcher
from distroml.runtime.checkpoint.replicas.gathering import (
    CheckpointGatherer,
    manifest_file,
    shard_files,
)
from distroml.runtime.checkpoint.replicas.leftovers import locate
from distroml.runtime.checkpoint.replicas.local import LocalReplicas
from distroml.runtime.checkpoint.replicas.wire import ABSENT, File
from distroml.runtime.storage.peers import placement
from distroml.runtime.storage.peers.placement import Repair
from distroml.runtime.storage.peers.repair import (
    RECHECK_S,
    RETRY_S,
    Check,
    RepairLoop,
)
from distroml.runtime.storage.peers.rpc import RpcError

COPIES_AT_ONCE = 2
"""Maximum number of concurrent repair copies, kept low to favor restores and new checkpoints."""

_log = logging.getLogger(__name__)


class _Kept(Struct, frozen=True, gc=False):
    """A checkpoint, the job that needs it, and the number of copies that this job wants."""

    job_id: str
    checkpoint: Checkpoint
    replicas: int | None = None


class _Unlisted(Struct, frozen=True, gc=False):
    """A removed job whose record does not list its checkpoints, so they must be searched for."""

    job_id: str
    left: Leftover


_Item = _Kept | _Unlisted


class CheckpointRepair(RepairLoop[_Item]):
    """The leader's loop that counts the replicas of checkpoint files and re-creates missing ones.

    Args:
        voters: the Raft voters, to which every node has a link.
        leads: returns whether this node is the leader.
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
        store: ClusterStore,
        state: Callable[[], ClusterState],
        leads: Callable[[], bool],
        monotonic: Callable[[], float],
    ) -> None:
        super().__init__(lambda: {node, *exchange.connected()}, state, leads, monotonic)
        self._node, self._voters = node, voters
        self._own, self._exchange = own, exchange
        self._fetcher, self._gatherer, self._store = fetcher, gatherer, store
        self._places = asyncio.Semaphore(COPIES_AT_ONCE)
        self._leftovers: Mapping[str, Leftover] = {}
        self._of_leftovers: dict[str, _Item] = {}
        """The cached repair items of removed jobs, which are numerous and rarely change."""

    def _items(self, state: ClusterState) -> dict[str, _Item]:
        if state.leftovers is not self._leftovers:
            unlisted = inventory.leftovers_without_list(state)
            self._leftovers = state.leftovers
            self._of_leftovers = _listed(jobs_with_files(state.leftovers))
            self._of_leftovers |= {
                key: _Unlisted(key, leftover) for key, leftover in unlisted.items()
            }
        return _listed(state.jobs.values()) | self._of_leftovers

    async def _repair(self, item: _Item, nodes: Mapping[str, Node]) -> Check:
        if isinstance(item, _Kept):
            return await self._repair_checkpoint(item, nodes)
        try:
            located = await locate(self._store, item.job_id, item.left, self._state().nodes, nodes)
        except DistroMLError as error:
            _log.warning("copies of removed job %s cannot be checked: %s", item.job_id, error)
            # Any node may have the only copy, so treat all of them as holders until the next check.
            return self._check(nodes, 1, 0, nodes)
        checks = [
            await self._repair_checkpoint(_Kept(item.job_id, checkpoint), nodes)
            for checkpoint in located.checkpoints
        ]
        return self._check(
            nodes,
            sum(check.lacking for check in checks),
            sum(check.lost for check in checks) + bool(located.may_be_on),
            (node for check in checks for node in check.holders),
        )

    async def _repair_checkpoint(self, item: _Kept, nodes: Mapping[str, Node]) -> Check:
        checkpoint, replicas = item.checkpoint, item.replicas
        missing_copies = lost = 0
        try:
            held_by = await self._holders(checkpoint)
        except DistroMLError as error:
            _log.error("copies of step %d cannot be checked: %s", checkpoint.step, error)
            lost, held_by = 1, {}
        staying = {name for name, node in nodes.items() if node.status is NodeStatus.ALIVE}
        copies = placement.wanted(replicas, len(staying))
        locations = placement.locations_of(nodes)
        pending = []
        all_holders = {node for holders in held_by.values() for node in holders}
        for file, holders in held_by.items():
            if not holders:
                _log.error("copies: no node that can be reached has %s", file.path)
                lost += 1
                continue
            missing_copies += placement.lacking(holders, staying, copies, self._voters, locations)
            repairs = placement.repairs(
                file.path, holders, staying, copies, self._voters, locations
            )
            pending += [self._make(item, file, repair) for repair in repairs]
            all_holders.update(repair.target for repair in repairs)
        missing_copies -= sum(await asyncio.gather(*pending))
        return self._check(nodes, missing_copies, lost, all_holders)

    def _check(
        self, nodes: Mapping[str, Node], missing_copies: int, lost: int, holders: Iterable[str]
    ) -> Check:
        pause_s = (
            RETRY_S
            if missing_copies or lost
            else RECHECK_S * random.SystemRandom().uniform(0.75, 1.25)
        )
        return Check(nodes, missing_copies, lost, self._monotonic() + pause_s, frozenset(holders))

    async def _holders(self, checkpoint: Checkpoint) -> dict[File, set[str]]:
        manifest = await self._gatherer.manifest(checkpoint, patience_s=0.0)
        files = [manifest_file(checkpoint), *shard_files(checkpoint, manifest)]
        by_file = await self._fetcher.sizes(files)
        local_sizes = await self._own.run(partial(self._own.sizes, files))
        for file, size in zip(files, local_sizes, strict=True):
            by_file[file][self._node] = size
        return {
            file: {node for node, size in sizes.items() if size != ABSENT}
            for file, sizes in by_file.items()
        }

    async def _make(self, item: _Kept, file: File, repair: Repair) -> bool:
        """Request one copy; return True if it was created or is no longer needed."""
        async with self._places:
            if not _is_needed(self._state(), item):
                return True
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


def _listed(jobs: Iterable[Job]) -> dict[str, _Item]:
    """Return these jobs' checkpoints that are stored on the nodes' disks, keyed by directory."""
    return {
        checkpoint.directory: _Kept(job.job_id, checkpoint, job.spec.checkpointing.replicas)
        for job in jobs
        if job.checkpoints or job.initial
        for checkpoint in inventory.checkpoints_on_disks(job)
    }


def _is_needed(state: ClusterState, item: _Kept) -> bool:
    """Return whether a checkpoint is still retained; it may have been deleted during earlier copies."""
    directory = item.checkpoint.directory
    writer = directory.partition("/")[0]
    if (left := state.leftovers.get(writer)) and left.job is None and left.size_bytes:
        return True
    return directory in _listed(filter(None, map(state.file_owner, {item.job_id, writer})))
