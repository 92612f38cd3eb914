"""Simulated learners for the ``history`` part, with real links, history stores and replication, but no Raft log."""

from __future__ import annotations

import asyncio
import gc
from pathlib import Path

from bench.hosts.records import job_id, key_of, log_lines, metrics
from bench.players import take_orders
from bench.processes import until
from distroml.common.host import open_files
from distroml.consensus.transport.peers import Address, PeerLinks
from distroml.model.levels import NEWEST
from distroml.node.config.settings import NodeSettings
from distroml.runtime.history.placement import Placement
from distroml.runtime.history.replication.service import HistoryReplicator
from distroml.runtime.history.storage.store import HistoryStore

CONNECT_AT_ONCE = 20
CONNECT_TIMEOUT_S = 120.0


class Orders:
    def __init__(self) -> None:
        self._stores: list[HistoryStore] = []
        self._links: list[PeerLinks] = []

    async def connect(self, directory: str, voters: dict[str, str], ports: dict[str, int]) -> None:
        peers = {name: Address.parse(at) for name, at in voters.items()}
        placement = Placement(NEWEST, len(voters) + len(ports), tuple(voters))
        jobs = frozenset(map(job_id, range(len(ports))))
        for name, port in ports.items():
            here = Address("127.0.0.1", port)
            links = PeerLinks(
                name=name,
                incarnation=1,
                cluster_id=NodeSettings().cluster_id,
                listen=here,
                peers=peers,
                advertise=here,
            )
            store = HistoryStore(Path(directory, name))
            await store.start()
            HistoryReplicator(
                name, store, links, peers.keys, lambda: jobs, placement=lambda: placement
            ).start()
            await links.start()
            self._stores.append(store)
            self._links.append(links)
            if len(self._links) % CONNECT_AT_ONCE == 0 or len(self._links) == len(ports):
                await until(self._are_linked, "the links with the voters", CONNECT_TIMEOUT_S)

    def _are_linked(self) -> bool:
        return all(links.connected(voter) for links in self._links for voter in links.peers)

    async def write(self, seconds: int, steps_per_s: int) -> None:
        """Make each host record the metrics and log lines of ``steps_per_s`` steps, once a second."""
        for first in range(0, seconds * steps_per_s, steps_per_s):
            pause = asyncio.create_task(asyncio.sleep(1.0))
            end = first + steps_per_s
            for number, store in enumerate(self._stores):
                store.append(key_of(number, "metrics"), first, metrics(first, end))
                store.append(key_of(number, "logs"), first, log_lines(first, end))
                await asyncio.sleep(0)
            await pause

    async def stored_bytes(self) -> int:
        return sum(store.size_bytes for store in self._stores)


async def _main() -> None:
    orders = Orders()
    await take_orders(
        {name: getattr(orders, name) for name in ("connect", "write", "stored_bytes")}
    )


if __name__ == "__main__":
    open_files.raise_limit()
    gc.disable()
    asyncio.run(_main())
