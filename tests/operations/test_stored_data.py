"""The commands of ``docs/training/checkpoints.md`` for a lost cluster's store and for the files of removed jobs, on real nodes."""

from __future__ import annotations

import asyncio
import re

import pytest

from distroml.cli.lookup import find_file_owner
from distroml.runtime.storage.stores.file import FileStore
from tests.integration.conftest import StartCluster
from tests.operations.procedures import Procedure
from tests.runtime.checkpoint.shards import JOB, committed

pytestmark = pytest.mark.slow


async def test_files_keep_their_project_and_count_until_all_nodes_have_deleted_them(
    start_cluster: StartCluster,
) -> None:
    async with start_cluster(nodes=3, slots=0) as cluster, cluster.client() as client:
        for node in cluster.nodes.values():
            saved = committed(FileStore(node.store_dir), project="speech")
        await client.create_project("vision")
        with Procedure(
            "training/checkpoints.md", "After the loss of a whole cluster", cluster
        ) as page:
            assert "project 'speech', which this cluster does not have" in await page.run()
            assert "it belongs to project 'speech'" in await page.run()
            assert re.search(rf"{JOB} .* vision", await page.run())

        await cluster.nodes["c"].stop()
        await cluster.wait_ready("a")
        with Procedure(
            "training/checkpoints.md", "Files of removed jobs", cluster, {"ID": JOB}
        ) as page:
            await page.run("distroml rm")
            await page.run_until("distroml checkpoint leftovers", lambda said: JOB in said)
            usage = (await client.project("vision"))["usage"]
            assert usage["stored_bytes"] == usage["leftover_bytes"] > 0
            assert await find_file_owner(client, "imported") == (JOB, None)
            assert (await client.verify_checkpoint(JOB, saved.step))["ok"]
            assert "of 1 job;" in await page.run("distroml checkpoint free")
            assert "of 0 jobs" in await page.run("distroml checkpoint free")

        def holders() -> list[str]:
            nodes = cluster.nodes.items()
            return [name for name, one in nodes if any((one.store_dir / JOB).rglob("*.json"))]

        await cluster.until(lambda: asyncio.sleep(0, holders()), ["c"].__eq__, "two deletions")
        cluster.nodes["c"].start(cluster.environ)
        await cluster.until(lambda: asyncio.sleep(0, holders()), [].__eq__, "the third")
