"""The leader's repair of committed checkpoints: lost copies are made again.

Level-triggered, with no state that a new leader would need: each round takes the checkpoints not
checked since the nodes last changed, asks all nodes what they have, and copies under-replicated
files. Work that a crash interrupts is found again. A node that is only briefly away is waited for,
and nothing is copied meanwhile.
"""

from __future__ import annotations

import asyncio
import logging
import random
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator, Mapping, Set
from functools import partial
from typing import Generic, TypeVar

from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.errors import DistroMLError, StoreError
from distroml.model import Checkpoint, CheckpointStatus, Node, NodeStatus
from distroml.runtime.checkpoint.stores.opening import LOCAL
from distroml.runtime.replicas import placement
from distroml.runtime.replicas.bringing import Bringer, manifest_file, shard_files
from distroml.runtime.replicas.exchange import Exchange, NotAnswered
from distroml.runtime.replicas.fetching import Fetcher
from distroml.runtime.replicas.own_copies import OwnCopies
from distroml.runtime.replicas.placement import Repair
from distroml.runtime.replicas.wire import ABSENT, File

LOOK_S = 2.0
"""Pause between two rounds, give or take a quarter."""
PATIENCE_S = 10.0
"""How long a node may be away before what it has counts as lost."""
ITEMS_PER_ROUND = 32
COPIES_AT_ONCE = 2
"""Copies that are made at a time. Restores and new checkpoints come first."""
RETRY_S = 5.0
"""How long until a checkpoint that lacks copies is looked at again."""
RECHECK_S = 120.0
"""The same for one that lacks none, while no node comes or goes: disks lose files too."""

_log = logging.getLogger(__name__)
_Item = TypeVar("_Item")
_Kept = tuple[Checkpoint, int | None]
"""A checkpoint, with the copies that its job wants."""


class Look(Struct, frozen=True):
    """What was seen when an item was last looked at."""

    nodes: Mapping[str, Node]
    """Nodes that could be asked then, as the log knew them."""
    lacking: int
    lost: int
    """Files that no node had."""
    again_s: float


class Rounds(ABC, Generic[_Item]):
    """Schedules the checks of copies. Runs as long as the node does, but acts only while it leads.

    Args:
        reachable: this node, and those that it can ask now.
        monotonic: seconds of a clock that only goes forward.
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
        self._looks: dict[str, Look] = {}
        self._absences = _Absences()
        self.task: asyncio.Task[None] | None = None
        self.counts = {"restored": 0, "failed": 0}

    @property
    def lacking(self) -> int:
        """Copies that are lacking, as this leader saw last; 0 elsewhere.

        What it has not looked at since a drain began counts as one: operators stop the node once this is 0.
        """
        state = self._state()
        draining = {
            name for name, node in state.nodes.items() if node.status is NodeStatus.DRAINING
        }
        listed = self._items(state) if draining and self._leads() else ()
        unseen = sum(
            (look := self._looks.get(item)) is None
            or any(
                look.nodes[one].status is NodeStatus.ALIVE for one in draining & look.nodes.keys()
            )
            for item in listed
        )
        return unseen + sum(look.lacking for look in self._looks.values())

    @property
    def lost(self) -> int:
        """Files that no node had, as this leader saw last; 0 elsewhere."""
        return sum(look.lost for look in self._looks.values())

    def start(self) -> None:
        """Begin the rounds."""
        self.task = asyncio.create_task(self._run(), name="upkeep")

    async def stop(self) -> None:
        """End them."""
        if self.task is not None:
            self.task.cancel()
            await asyncio.gather(self.task, return_exceptions=True)

    async def _run(self) -> None:
        while True:
            await asyncio.sleep(LOOK_S * random.SystemRandom().uniform(0.75, 1.25))
            try:
                await self.round()
            except Exception:  # one bad look must not end upkeep
                _log.exception("copies could not be looked after")

    async def round(self) -> None:
        """Look at the items that are due, as many as fit."""
        if not self._leads():
            self._looks.clear()
            self._absences.clear()
            return
        now_s, state = self._monotonic(), self._state()
        listed = self._items(state)
        self._looks = {name: look for name, look in self._looks.items() if name in listed}
        reachable = self._reachable()
        if self._absences.wait(state.nodes, reachable, now_s):
            return
        nodes = {name: node for name, node in state.nodes.items() if name in reachable}
        due = [name for name in listed if self._is_due(name, nodes, now_s)]
        for name in due[:ITEMS_PER_ROUND]:
            if self._leads():
                self._looks[name] = await self._look_after(listed[name], nodes)

    def _is_due(self, name: str, nodes: Mapping[str, Node], now_s: float) -> bool:
        look = self._looks.get(name)
        return look is None or look.nodes != nodes or now_s >= look.again_s

    @abstractmethod
    def _items(self, state: ClusterState) -> Mapping[str, _Item]:
        """The items to replicate, by unique name."""

    @abstractmethod
    async def _look_after(self, item: _Item, nodes: Mapping[str, Node]) -> Look:
        """Find what too few nodes have, and have it copied."""


class Upkeep(Rounds[_Kept]):
    """Looks after the copies of checkpoints.

    Args:
        voters: nodes that all others have links with.
    """

    def __init__(
        self,
        node: str,
        voters: Set[str],
        *,
        own: OwnCopies,
        exchange: Exchange,
        fetcher: Fetcher,
        bringer: Bringer,
        state: Callable[[], ClusterState],
        leads: Callable[[], bool],
        monotonic: Callable[[], float],
    ) -> None:
        super().__init__(lambda: {node, *exchange.connected()}, state, leads, monotonic)
        self._node, self._voters = node, voters
        self._own, self._exchange = own, exchange
        self._fetcher, self._bringer = fetcher, bringer
        self._places = asyncio.Semaphore(COPIES_AT_ONCE)

    def _items(self, state: ClusterState) -> dict[str, _Kept]:
        return {one.directory: (one, replicas) for one, replicas in _listed(state)}

    async def _look_after(self, item: _Kept, nodes: Mapping[str, Node]) -> Look:
        checkpoint, replicas = item
        lacking = lost = 0
        try:
            held_by = await self._holders(checkpoint)
        except DistroMLError as error:
            _log.error("copies of step %d cannot be looked after: %s", checkpoint.step, error)
            lost, held_by = 1, {}
        staying = {name for name, node in nodes.items() if node.status is NodeStatus.ALIVE}
        copies = placement.wanted(replicas, len(staying))
        making = []
        for file, holders in held_by.items():
            if not holders:
                _log.error("copies: no node that can be reached has %s", file.path)
                lost += 1
                continue
            lacking += placement.lacking(holders, staying, copies, self._voters)
            repairs = placement.repairs(file.path, holders, staying, copies, self._voters)
            making += [self._make(checkpoint, file, one) for one in repairs]
        lacking -= sum(await asyncio.gather(*making))
        pause_s = (
            RETRY_S if lacking or lost else RECHECK_S * random.SystemRandom().uniform(0.75, 1.25)
        )
        return Look(nodes, lacking, lost, self._monotonic() + pause_s)

    async def _holders(self, checkpoint: Checkpoint) -> dict[File, set[str]]:
        manifest = await self._bringer.manifest(checkpoint, patience_s=0.0)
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
            except (NotAnswered, StoreError) as error:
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


class _Absences:
    """Who is away, and whether it is worth waiting for."""

    def __init__(self) -> None:
        self._since_s: dict[str, float] = {}
        """When each absence was first seen; kept until the node has been back for as long as it may
        be away."""
        self._back_s: dict[str, float] = {}

    def clear(self) -> None:
        self._since_s.clear()
        self._back_s.clear()

    def wait(self, nodes: Mapping[str, Node], reachable: set[str], now_s: float) -> bool:
        """Whether a node is away and may soon be back."""
        for name in [name for name in self._since_s if name not in nodes]:
            del self._since_s[name]
            self._back_s.pop(name, None)
        away = []
        for name, node in nodes.items():
            if name in reachable:
                if (
                    name in self._since_s
                    and now_s - self._back_s.setdefault(name, now_s) >= PATIENCE_S
                ):
                    del self._since_s[name], self._back_s[name]
            elif node.status is not NodeStatus.LEFT:
                self._back_s.pop(name, None)
                away.append(self._since_s.setdefault(name, now_s))
        return any(now_s - since_s < PATIENCE_S for since_s in away)
