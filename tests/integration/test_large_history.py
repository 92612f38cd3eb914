"""In a cluster of more than 16 real nodes the voters keep history, and any node answers."""

from __future__ import annotations

import asyncio
import shutil
import tarfile
from contextlib import aclosing
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.spec import FEW_HOSTS
from tests.integration.conftest import StartCluster
from tests.integration.jobs import SLOW_NODES, endless_spec

pytestmark = pytest.mark.slow

LEARNERS = FEW_HOSTS + 1 - 3


async def holders(cluster: LocalCluster, job_id: str) -> set[str]:
    nodes = cluster.nodes.items()
    return {name for name, node in nodes if (node.data_dir / "history" / job_id).exists()}


async def answers(cluster: LocalCluster, name: str, job_id: str) -> list[Any]:
    async with cluster.client(name) as client:
        found = await client.log_page(job_id, text="e", direction="forward", limit=1)
        return [
            await client.metrics(job_id),
            await client.logs(job_id),
            found,
            await client.log_page(job_id, cursor=found["after"], direction="forward"),
            [job["metrics"] for job in (await client.jobs())["jobs"]],
            [run["metrics"] for run in (await client.experiments("metrics.loss > 0"))["runs"]],
        ]


async def follow(client: AsyncClient, job_id: str, cursor: str | None, steps: list[int]) -> str:
    """Add the next 20 steps; returns the cursor after them."""
    wanted = len(steps) + 20
    async with (
        asyncio.timeout(120),
        aclosing(client.stream(job_id, cursor, types=["metric"])) as on,
    ):
        async for message in on:
            if message["rank"] == 0 and "loss" in message:
                steps.append(message["step"])
            if len(steps) == wanted:
                return message["cursor"]
    raise AssertionError("the stream has ended")


async def test_voters_keep_history_and_any_node_answers(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    slots = [0, 0, 0, 2, *[0] * (LEARNERS - 1)]
    async with (
        start_cluster(nodes=3, learners=LEARNERS, slots=slots, arguments=SLOW_NODES) as cluster,
        cluster.client("l2") as client,
    ):
        spec = endless_spec(workers=2) | {"entrypoint": "tests.integration.unhurried:Talkative"}
        job_id, steps = (await client.submit(spec))["job_id"], []
        cursor = await follow(client, job_id, None, steps)
        async with cluster.client("a") as voter:
            cursor = await follow(voter, job_id, cursor, steps)
        leader = await cluster.leader()
        for name in sorted({"a", "b", "c"} - {leader}):  # one of them is the one that l2 asks
            following = asyncio.create_task(follow(client, job_id, cursor, steps))
            cluster.nodes[name].kill()
            cursor = await following
            shutil.rmtree(cluster.nodes[name].data_dir / "history")
            cluster.nodes[name].start()
            await cluster.wait_ready(name)
        assert steps == list(range(1, 81))

        async def has_loss() -> bool:
            async with aiohttp.request("GET", f"{cluster.nodes['l2'].url}/metrics") as response:
                return f'distroml_job_loss{{job="{job_id}"' in await response.text()

        # A scrape does not wait for a voter that is slow, or still fetches the history that it has lost.
        await cluster.until(has_loss, bool, "the job's loss in a learner's metrics")

        await client.cancel(job_id)
        await client.wait(job_id, timeout_s=60)

        async def everywhere() -> list[Any]:
            return [await answers(cluster, name, job_id) for name in ("a", "b", "c", "l1", "l2")]

        same = await cluster.until(
            everywhere, lambda found: all(one == found[0] for one in found), "equal answers"
        )
        assert same[0][1]["lines"]
        assert same[0][-1][0]["loss"] > 0
        assert await holders(cluster, job_id) == {"a", "b", "c", "l1"}

        await client.backup(tmp_path / "backup.tar", files=True)
        with tarfile.open(tmp_path / "backup.tar") as backup:
            saved = {Path(name).name for name in backup.getnames() if job_id in name}
        assert saved >= {
            one.name for one in (cluster.nodes["a"].data_dir / "history" / job_id).iterdir()
        }

        await cluster.nodes["l1"].stop()
        await cluster.until(lambda: client.remove_node("l1"), bool, "the removal of l1")
        await cluster.until(
            lambda: holders(cluster, job_id),
            lambda names: names == cluster.nodes.keys(),
            "all nodes of a small cluster to keep it",
        )
        assert (await answers(cluster, "l2", job_id))[:4] == same[0][:4]
