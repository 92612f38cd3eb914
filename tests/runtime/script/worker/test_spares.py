"""On real nodes, a loop hands its ranks over to spares that have rehearsed, and the other ranks keep their processes."""

import asyncio

import pytest

from distroml.local_cluster import LocalCluster
from tests.runtime.script.inside.restore.rollback.runs import Steps, digest_under_torchrun
from tests.scripts.runs import PATIENCE_S, PATIENT
from tests.warm.client import warm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

AT_ONCE = {"DISTROML_REHEARSE_AFTER": "0"}
WORDS = "fsdp 50"


async def until_warm(run, rank):
    def is_warm(listed):
        spares = filter(None, (worker["spare"] for worker in listed["workers"]))
        return (1, rank, "warm") in [
            (one["generation"], one["rank"], one["readiness"]) for one in spares
        ]

    await run.cluster.until(run.client.workers, is_warm, "a warm spare", timeout_s=PATIENCE_S)


async def check_warm_recovery(run, stayed, tmp_path):
    run.allow(step := max(run.made) + 3)
    await run.until_step(step)
    assert (await run.workers())[stayed["rank"]]["pid"] == stayed["pid"], await run.output()
    assert await run.digest() == await digest_under_torchrun(WORDS, 2, tmp_path / "torchrun")
    assert "all ranks restart" not in await run.output()
    (incident,) = (await run.client.incidents(run.job_id))["incidents"]
    return incident


async def test_a_drain_trains_on_until_a_spare_is_warm_and_repeats_no_step(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=3, slots=1, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        run = await Steps.start(cluster, client, f"{WORDS} --every 1000", 2, allowed=9, **AT_ONCE)
        await run.until_step(9)
        await run.until_printed("is warm")
        leaves, stays = await run.workers()
        await client.drain(leaves["node"])
        await until_warm(run, 0)
        async with asyncio.timeout(PATIENCE_S):
            while (await client.job(run.job_id))["generation"] == 1:
                run.allow(max(run.made) + 1)
                await asyncio.sleep(0.5)
        incident = await check_warm_recovery(run, stays, tmp_path)
        assert "rank 0 leaves" in incident["reason"]
        assert run.made == sorted(set(run.made))


async def test_a_warm_spare_takes_the_rank_of_a_lost_node(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=3, slots=1, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        words = f"{WORDS} --every 1"
        run = await Steps.start(cluster, client, words, 2, allowed=9, spares=1, **AT_ONCE)
        await run.until_step(9)
        await until_warm(run, 1)
        stays, lost = await run.workers()
        cluster.nodes[lost["node"]].power_off()
        await check_warm_recovery(run, stays, tmp_path)
