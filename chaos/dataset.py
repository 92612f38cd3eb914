"""The run's registered dataset, which lives in the object store and is repeatedly evicted from the nodes' caches."""

from __future__ import annotations

import asyncio
import contextlib
import json
import random
import shutil

import aiohttp

from chaos.cluster import CannotStart, Cluster
from chaos.object_server import BUCKET
from chaos.objects import NoObjects
from chaos.specs import DATASET
from distroml.client import AsyncClient

FILES, LINES_PER_FILE, WORDS_PER_LINE = 8, 256, 12
CHUNK_BYTES = 2048
"""A chunk size that yields about 90 chunks, so that a job fetches throughout each epoch."""
REGISTER_TIMEOUT_S = 120.0
FORGET_EVERY_S = 3.0
CACHE = "chunks"
"""The name of the chunk cache in a node's data directory."""
_WORDS = ("a", "node", "fails", "and", "the", "job", "goes", "on", "with", "its", "next", "sample")


def lines_of(file: int) -> bytes:
    """Generate one JSON Lines file. It is identical in every run, so runs can share reference jobs."""
    rng = random.Random(file)
    texts = (" ".join(rng.choices(_WORDS, k=WORDS_PER_LINE)) for _ in range(LINES_PER_FILE))
    return "".join(f"{json.dumps({'text': text})}\n" for text in texts).encode()


async def register(client: AsyncClient, endpoint: str) -> None:
    """Upload the files to the bucket and register them as a dataset.

    Raises:
        CannotStart: the registration failed or timed out.
    """
    async with aiohttp.ClientSession(endpoint, raise_for_status=True) as session:
        for file in range(FILES):
            async with session.put(f"/{BUCKET}/{DATASET}/{file}.jsonl", data=lines_of(file)):
                pass
    url = f"s3://{BUCKET}/{DATASET}?endpoint={endpoint}"
    job_id = (await client.add_dataset(DATASET, url, chunk_bytes=CHUNK_BYTES))["job_id"]
    try:
        task = await client.wait_for_dataset(job_id, REGISTER_TIMEOUT_S)
    except TimeoutError as error:
        raise CannotStart(f"the dataset was not registered: {error}") from None
    if task["status"] != "done":
        raise CannotStart(f"the dataset was not registered: {task['reason']}")
    await client.remove(job_id)  # the checkers expect only jobs that the clients submitted


async def prepare(cluster: Cluster) -> None:
    """Register the dataset with the cluster, using its object store.

    Raises:
        NoObjects: the cluster has no object store.
    """
    if cluster.objects is None:
        raise NoObjects(f"a dataset needs the object store: {cluster.without_objects}")
    async with cluster.client() as client:
        await register(client, f"http://{cluster.objects.address}")


async def forget_until(cluster: Cluster, stop: asyncio.Event) -> None:
    """Clear the nodes' chunk caches periodically, so that reads are exposed to store and network faults."""
    while not stop.is_set():
        for node in cluster.nodes.values():
            shutil.rmtree(node.data_dir / CACHE, ignore_errors=True)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(FORGET_EVERY_S):
                await stop.wait()
