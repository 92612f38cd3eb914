"""A cluster whose nodes are replaced by those of another version, one by one, while people use it."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager

from chaos.api import Answer, Api
from distroml.client import AsyncClient
from distroml.errors import Conflict
from distroml.local_cluster import LocalCluster

PATIENCE_S = 90.0
PAUSE_S = 0.05
"""Between two rounds of writes: the machine is to train as well."""
_TOO_LARGE = {
    "name": "waits",
    "resources": {"workers": 1000},
    "hyperparameters": {"batch_size": 1000},
}
"""A job that stays in the queue, so that it exercises only the log."""


async def replace(cluster: LocalCluster, name: str, environ: Mapping[str, str]) -> None:
    """Do as docs/cluster/backup.md says: the node comes back as a process with this environment."""
    node = cluster.nodes[name]
    async with cluster.client(timeout_s=PATIENCE_S) as client:
        await client.drain(name)
        assert await node.stop() == 0, node.log_tail()
        node.start(environ)
        await cluster.wait_ready(name, timeout_s=PATIENCE_S)
        try:
            await client.drain(name, undo=True)
        except Conflict:  # an older version refuses once, if it has yet to apply the restart
            await client.drain(name, undo=True)


@asynccontextmanager
async def in_use(cluster: LocalCluster) -> AsyncIterator[None]:
    """Clients write all the while; whatever was acknowledged is there in the end."""
    over = asyncio.Event()
    async with cluster.client(timeout_s=PATIENCE_S) as client:
        writing = asyncio.create_task(_write(client, over))
        try:
            yield
        finally:
            over.set()
            kept = await writing
        for job_id, status in kept.items():
            assert (await client.job(job_id))["status"] == status


async def _write(client: AsyncClient, over: asyncio.Event) -> dict[str, str]:
    """What a day brings, again and again; the jobs that are left, with their status."""
    kept: dict[str, str] = {}
    for number in itertools.count():
        job_id = (await client.submit(_TOO_LARGE))["job_id"]
        if number % 3 == 0:
            await client.stop(job_id)
            kept[job_id] = "CANCELLED"
        else:
            await client.cancel(job_id)
            await client.remove(job_id)
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(over.wait(), PAUSE_S)
            return kept
    raise AssertionError("unreachable")


async def same_state(cluster: LocalCluster) -> None:
    """All nodes have the same state once they have applied the same entries; each has taken a snapshot on the way."""

    async def ask() -> list[Answer]:
        return [await api.get(url, "/api/cluster/digest") for url in cluster.urls]

    def equally_far(found: list[Answer]) -> bool:
        return all(one.ok for one in found) and len({one.body["index"] for one in found}) == 1

    async with Api() as api:
        found = await cluster.until(ask, equally_far, "all nodes to be equally far")
    digests = [one.body for one in found]
    assert len({one["sha256"] for one in digests}) == 1, f"the states differ: {digests}"
    for node in cluster.nodes.values():
        assert list(node.data_dir.glob("raft/*.snap")), f"{node.name} has no snapshot"
