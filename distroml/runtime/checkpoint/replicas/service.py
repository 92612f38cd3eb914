"""The checkpoint replication service of one node, which wires up this package and serves peers."""

from __future__ import annotations

import logging
import time
from collections.abc import Awaitable, Callable, Set
from functools import partial
from pathlib import Path

from distroml.consensus.state import ClusterState
from distroml.model import Node, NodeStatus
from distroml.runtime.checkpoint.replicas.cluster_store import ClusterStore
from distroml.runtime.checkpoint.replicas.exchange import Exchange
from distroml.runtime.checkpoint.replicas.fetching import Fetcher
from distroml.runtime.checkpoint.replicas.for_workers import Handover, WorkerReplication
from distroml.runtime.checkpoint.replicas.gathering import CheckpointGatherer
from distroml.runtime.checkpoint.replicas.local import LocalReplicas
from distroml.runtime.checkpoint.replicas.repair import CheckpointRepair
from distroml.runtime.checkpoint.replicas.replication import Replicator
from distroml.runtime.checkpoint.replicas.wire import ABSENT, File
from distroml.runtime.storage.peers.placement import locations_of
from distroml.runtime.storage.peers.replication import Neighbours
from distroml.runtime.storage.peers.rpc import Links

LEFT_S = 600.0
"""How long a learner that left cleanly is expected back with its files: its host may just be
rebooting.

The wait also runs from this node's start: after a full shutdown, the others may just be slower to
start. Voters are permanent members and may always return.
"""

_log = logging.getLogger(__name__)


class ReplicaService:
    """A node's checkpoint replication service: stores, serves, fetches and repairs copies of files.

    Args:
        voters: the cluster's voters. Every node has links to them; learners have none to each other.
        directory: this node's directory of the ``local`` store.
        current: returns whether ``state`` includes everything acknowledged before this node started. Once true, it
            stays true.
        shared: waits until peers have the history that this node has recorded for a job so far.
        landed: called with the path of each file received from a peer.
        leaving: returns whether this node is about to stop.
        handover: None if workers access the stores directly.
    """

    def __init__(
        self,
        *,
        node: str,
        voters: Set[str],
        directory: Path,
        links: Links,
        state: Callable[[], ClusterState],
        current: Callable[[], bool],
        leads: Callable[[], bool],
        shared: Callable[[str], Awaitable[None]] | None = None,
        landed: Callable[[str], None] = lambda path: None,
        leaving: Callable[[], bool] = lambda: False,
        handover: Handover | None = None,
    ) -> None:
        self._node, self._voters = node, voters
        self._state, self._current, self._leaving = state, current, leaving
        self._begun_s = time.time()
        self.own = LocalReplicas(directory, landed)
        self.exchange = Exchange(links)
        self._fetcher = Fetcher(self.own, self.exchange)
        self._keeper = Replicator(node, self.exchange, self.neighbours, self._replicas)
        self.gatherer = CheckpointGatherer(node, self.own, self._fetcher, self.neighbours)
        self.store = ClusterStore(self.own, self.exchange, self._keeper)
        self.for_workers = WorkerReplication(
            self._keeper, self.gatherer, state, current, shared, handover
        )
        self.upkeep = CheckpointRepair(
            node,
            voters,
            own=self.own,
            exchange=self.exchange,
            fetcher=self._fetcher,
            gatherer=self.gatherer,
            store=self.store,
            state=state,
            leads=leads,
            monotonic=time.monotonic,
        )

    def start(self) -> None:
        """Start serving peers and repairing copies."""
        self.exchange.start(self)
        self.store.start()
        self.upkeep.start()

    async def stop(self) -> None:
        """Cancel all transfers and repairs. Their requesters are expected to retry."""
        await self.upkeep.stop()
        await self.for_workers.stop()
        await self._fetcher.stop()
        await self.exchange.stop()
        self.own.close()

    def neighbours(self) -> Neighbours:
        """Return the peers that can receive or may hold copies, according to the replicated state."""
        others = dict(self._state().nodes)
        own = others.pop(self._node, None)
        draining = own is not None and own.status is NodeStatus.DRAINING
        return Neighbours(
            others=frozenset(
                name
                for name, node in others.items()
                if node.status is NodeStatus.ALIVE and self._may_link(name)
            ),
            complete=self._current(),
            must_share=draining or self._leaving() or self._node not in self._voters,
            may_have=frozenset(self._voters) - {self._node}
            | {name for name, node in others.items() if self._may_be_back(node)},
            locations=locations_of(self._state().nodes),
        )

    def _may_be_back(self, node: Node) -> bool:
        """Return whether a learner is still a member, or left recently enough that it may return."""
        since_s = max(node.changed_at, self._begun_s)
        return node.status is not NodeStatus.LEFT or time.time() - since_s < LEFT_S

    def _may_link(self, name: str) -> bool:
        """Return whether this node can have a link to ``name``; two learners cannot."""
        return self._node in self._voters or name in self._voters

    @property
    def counts(self) -> dict[str, int]:
        """Counters of replication events, for ``/metrics``."""
        kept, fetched = self._keeper.counts, self._fetcher.counts
        return {
            **{f"copies_{name}": count for name, count in kept.items()},
            **fetched,
            "mended": self.gatherer.counts["mended"],
            "restored": self.upkeep.counts["restored"],
            "not_restored": self.upkeep.counts["failed"],
            "messages_refused": self.exchange.counts["refused"],
            "messages_malformed": self.exchange.counts["malformed"],
        }

    @property
    def bytes_moved(self) -> dict[str, int]:
        """The number of file bytes sent to and received from peers."""
        counts = self.exchange.counts
        return {"sent": counts["sent_bytes"], "received": counts["received_bytes"]}

    def _replicas(self, job_id: str) -> int | None:
        job = self._state().jobs.get(job_id)
        return job.spec.checkpointing.replicas if job else None

    # --- request handlers ---

    async def holds(self, files: tuple[File, ...]) -> tuple[int, ...]:
        return await self.own.run(partial(self.own.sizes, files))

    async def part(self, path: str, offset: int, length: int) -> tuple[bytes, int]:
        return await self.own.run(partial(self.own.part, path, offset, length))

    async def keep(self, file: File, sources: tuple[str, ...]) -> None:
        if await self.own.run(partial(self.own.size, file)) == ABSENT:
            await self._fetcher.fetch(file, sources)

    async def listing(self, directory: str, after: str) -> tuple[str, ...]:
        return await self.own.run(partial(self.own.listing, directory, after))

    async def verify_copy(self, file: File) -> None:
        problem = await self.own.run(partial(self.own.drop_if_broken, file))
        if problem:
            _log.error(
                "copies: this node (%s) drops its broken %s: %s", self._node, file.path, problem
            )
