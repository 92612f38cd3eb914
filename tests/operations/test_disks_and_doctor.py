"""A job fills the only node's disk; a cluster is checked while it loses its voters."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.common.host.small_disk import mounted
from tests.integration.conftest import StartCluster
from tests.integration.jobs import until_status
from tests.operations.procedures import Procedure

pytestmark = pytest.mark.slow

FILLS = "bash -c 'exec 2>/dev/null; while :; do cat /dev/zero >> corpus.part; sleep 0.05; done'"


@pytest.mark.namespaces
async def test_a_job_that_has_filled_the_disk_is_cancelled_and_removed(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    with mounted(tmp_path / "cluster-1/a"):
        async with start_cluster(nodes=1, slots=1) as cluster, cluster.client() as client:
            job = await client.submit({"script": FILLS, "standby": False, "keep": ["out/"]})
            await cluster.until(client.health, lambda one: "full" in one["reason"], "it is full")
            node = cluster.nodes["a"]
            node.kill()
            node.start()
            await cluster.until(client.health, lambda one: "full" in one["reason"], "it is back")
            local = {"JOB": job["job_id"]}
            with Procedure(
                "cluster/operate.md", "When a job has filled the disk", cluster, local
            ) as page:
                assert "is full" in await page.run("distroml nodes")
                await page.run("distroml cancel")
                await until_status(cluster, client, job["job_id"], "CANCELLED")
                await page.run("distroml rm")
            await cluster.wait_ready()


async def test_doctor_needs_neither_a_leader_nor_any_node(start_cluster: StartCluster) -> None:
    async with start_cluster(nodes=3, slots=0, auth=True, tls=True) as cluster:

        async def doctor(exit_code: int, flag: str = "") -> str:
            local = {"doctor": f"doctor {flag}"}
            with Procedure("cluster/operate.md", "Checking a cluster", cluster, local) as page:
                return await page.run(exit_code=exit_code)

        async with cluster.client() as client:
            await cluster.until(client.doctor, lambda one: not one["errors"], "all are heard")
            assert "ok       certificates" in await doctor(0)
            assert "no backup was ever made" in await doctor(1, "--strict")
            for name in "bc":
                cluster.nodes[name].kill()
            await cluster.until(client.health, lambda one: not one["leader"], "nobody leads")
        voters = json.loads(await doctor(1, "--json"))["checks"]["voters"]
        assert [one["node"] for one in voters] == [None, "b", "c"]
        cluster.nodes["a"].kill()
        assert "Errors: 3" in await doctor(1)
        cluster.nodes["a"].start()
        async with cluster.client("a") as client:
            await cluster.until(client.health, bool, "it serves")
        assert "leader" in await doctor(1)
