"""The commands for labels and failing hosts in ``docs/cluster/operate.md``, on real nodes."""

from __future__ import annotations

import re

import aiohttp
import pytest

from tests.integration.conftest import StartCluster
from tests.integration.jobs import until_status
from tests.operations.procedures import Procedure

pytestmark = pytest.mark.slow


async def test_a_selector_chooses_a_node_and_a_bad_host_is_set_aside(
    start_cluster: StartCluster,
) -> None:
    async with (
        start_cluster(nodes=1, learners=1, slots=[2, 1]) as cluster,
        cluster.client() as client,
    ):
        (cluster.directory / ".distromlignore").write_text("*\n!train.py\n")
        (cluster.directory / "train.py").write_text("import os; print('on', os.environ['HOST'])")
        await cluster.nodes["l1"].stop()
        cluster.environ["HOST"] = "the sound one"
        with Procedure("cluster/operate.md", "Labels and selectors", cluster) as page:
            await page.start("l1")
            assert "on the sound one" in await page.run("distroml submit")
            assert re.search(r"l1 .* gpu=a100,zone=west,ssd", await page.run("distroml nodes"))

        async def failures() -> int:
            job = await client.submit({"script": "printenv HOST", "standby": False})
            await until_status(cluster, client, job["job_id"], "COMPLETED")
            return len((await client.incidents(job["job_id"]))["incidents"])

        assert [await failures() for _ in range(4)] == [1, 1, 1, 0]
        async with aiohttp.ClientSession() as http, http.get(f"{cluster.urls[0]}/metrics") as got:
            assert 'distroml_node_set_aside{node="a"} 1.0' in await got.text()
        with Procedure(
            "cluster/operate.md", "Hosts on which jobs fail", cluster, {"NODE": "a"}
        ) as page:
            assert "excluded for project default" in await page.run("distroml nodes")
            assert "excluded" not in await page.run("distroml drain")
        assert await failures() == 1
