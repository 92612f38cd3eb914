"""A file a day, on real nodes with a real S3 server."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import pytest

from distroml.client import AsyncClient, Json
from distroml.runtime.datasets.stores.opening import open_store
from tests.integration.conftest import StartCluster
from tests.runtime.datasets.cache.server.world import fresh_url, is_range
from tests.runtime.storage.stores.conftest import aws, one_proxy, proxy, s3_server
from tests.runtime.storage.stores.object_server import FaultProxy

__all__ = ["aws", "one_proxy", "proxy", "s3_server"]

pytestmark = pytest.mark.slow

WAIT_S = 180.0
DAY = b'{"day": 1}\n' * 10_000


async def test_a_new_version_fetches_only_what_is_new_or_changed(
    start_cluster: StartCluster, proxy: FaultProxy
) -> None:
    url = fresh_url(proxy)
    bucket = open_store(url)
    for day in range(20):
        bucket.write(f"{day:02}.jsonl", DAY)

    async def added(client: AsyncClient, **more: Any) -> tuple[Json, dict[str, int]]:
        """The task, and the bytes that were fetched of each object."""
        proxy.forget()
        task = await client.add_dataset("wiki", url, format="jsonl", **more)
        task = await client.wait_for_dataset(task["job_id"], WAIT_S)
        assert task["status"] == "done", task["reason"]
        fetched: dict[str, int] = {}
        for asked in filter(is_range, proxy.seen):
            first, last = map(int, asked.headers["range"].removeprefix("bytes=").split("-"))
            name = Path(urlsplit(asked.target).path).name
            fetched[name] = fetched.get(name, 0) + last - first + 1
        return task, fetched

    async with (
        start_cluster(nodes=2, slots=1) as cluster,
        cluster.client(timeout_s=60) as client,
    ):
        _, fetched = await added(client)
        assert sum(fetched.values()) == 20 * len(DAY)

        bucket.write("20.jsonl", b'{"day": 20}\n')
        bucket.write("07.jsonl", DAY.replace(b"1", b"7"))
        second, fetched = await added(client)
        assert fetched == {"20.jsonl": 12, "07.jsonl": len(DAY)}
        assert second["dataset"]["reference"] == "wiki@2"
        assert second["notes"][0].startswith("Reused from wiki@1: 19 files (2,090,000 bytes). ")
        assert second["notes"][1] == "Read 2 files (110,012 bytes): 1 new, 1 changed."

        await client.remove_dataset("wiki@1")
        assert (await added(client))[1] == {}
        again, fetched = await added(client, reread=True)
        assert (again["dataset"], len(fetched)) == (second["dataset"], 21)
