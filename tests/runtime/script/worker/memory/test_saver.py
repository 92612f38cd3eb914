"""A script without checkpoint code comes through planned changes on real nodes, and loses no step."""

import asyncio
import fcntl
import re
import shutil
import signal
from pathlib import Path

import pytest

import tests
from distroml.local_cluster import LocalCluster
from tests.integration.jobs import until_status
from tests.runtime.script.inside.restore.rollback.runs import Steps, digest_under_torchrun
from tests.scripts.runs import ENVIRONMENT, PATIENCE_S, PATIENT, Run
from tests.warm.client import warm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

STEPS = 50
WORDS = f"fsdp {STEPS}"


async def started(cluster, client):
    """Return a job that takes no snapshot after its first, unless it is asked for one."""
    run = await Steps.start(cluster, client, f"{WORDS} --every 1000", 2, allowed=3)
    await run.until_step(3)
    return run


async def step_until_stopped(run):
    """Let the script make one step at a time until it has ended, and return the step from which it did so."""
    first, job = max(run.made), await run.client.job(run.job_id)
    pids = {worker["pid"] for worker in job["workers"]}
    async with asyncio.timeout(PATIENCE_S):
        while pids & {worker["pid"] for worker in job["workers"]}:
            run.allow(max(run.made) + 1)
            await asyncio.sleep(0.2)
            job = await run.client.job(run.job_id)
    return first


async def goes_on(run):
    run.allow(step := max(run.made) + 3)
    await run.until_step(step)


async def check_result(run, tmp_path):
    assert await run.digest() == await digest_under_torchrun(WORDS, 2, tmp_path / "torchrun")
    assert not await run.files(), "the state is not among the job's files"


def resumed_steps(output, source):
    lines = (line.split() for line in output.splitlines() if " comes from " in line)
    return [int(words[words.index("step") + 1]) for words in lines if source in words[-1]]


@pytest.mark.integration
async def test_a_drain_carries_a_state_that_is_slow_to_store_and_a_pause_stores_it(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=3, slots=1, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        run = await started(cluster, client)
        protection = await cluster.until(
            lambda: client.job(run.job_id),
            lambda job: job["protection"] and job["protection"]["state_write"],
            "the cost of a write",
        )
        assert "(an estimate), which fits" in protection["protection"]["state_write"]["reason"]

        leaving = (await run.workers())[0]["node"]
        (keeping,) = cluster.nodes[leaving].data_dir.glob("runs/*/keeping")
        (keeping / "state").mkdir()
        with (keeping / "state" / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            await client.drain(leaving, deadline_s=120)
            drained_at = await step_until_stopped(run)
            await goes_on(run)
        (incident,) = (await client.incidents(run.job_id))["incidents"]
        assert "the nodes that stay have its state in memory" in incident["reason"]

        await client.pause(run.job_id)
        paused_at = await step_until_stopped(run)
        paused = await until_status(cluster, client, run.job_id, "PAUSED")
        await client.resume(run.job_id)
        await check_result(run, tmp_path)

        (from_memory,) = resumed_steps(await run.output(), "memory")
        (from_store,) = resumed_steps(await run.output(), "fetched")
        assert drained_at <= from_memory < paused_at <= from_store
        assert f"its state of step {from_store} is stored" in paused["reason"]


async def test_both_holders_leave_at_once_and_a_stopped_job_is_resubmitted(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=5, slots=1, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        run = await started(cluster, client)
        holders = [cluster.nodes[worker["node"]] for worker in await run.workers()]
        for node in holders:
            node.signal(signal.SIGTERM)
        signalled_at = await step_until_stopped(run)
        await goes_on(run)
        (step,) = resumed_steps(await run.output(), "fetched")
        assert step >= signalled_at

        await client.stop(run.job_id)
        stopped_at = await step_until_stopped(run)
        stopped = await until_status(cluster, client, run.job_id, "CANCELLED")
        spec = stopped["spec"] | {"continues": run.job_id}
        run.job_id = (await client.submit(spec))["job_id"]
        await check_result(run, tmp_path)
        (step,) = resumed_steps(await run.output(), "fetched")
        assert step >= stopped_at


async def test_a_job_that_waits_for_a_lost_nodes_slot_stores_its_copy(tmp_path):
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=3, slots=1, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        await client.drain("c")
        run = await Steps.start(cluster, client, f"{WORDS} --every 1", 2, allowed=5)
        await run.until_step(5)
        cluster.nodes["a"].power_off()
        await until_status(cluster, client, run.job_id, "RECOVERING")
        await client.pause(run.job_id)
        paused = await until_status(cluster, client, run.job_id, "PAUSED")
        assert re.search(r"its state of step [34] is stored", paused["reason"])
        await client.drain("c", undo=True)
        await client.resume(run.job_id)
        await check_result(run, tmp_path)
        assert resumed_steps(await run.output(), "fetched") in ([3], [4])


async def test_a_preempted_script_that_recovers_in_place_goes_on_from_its_step(tmp_path):
    code = shutil.copytree(
        Path(tests.__file__).parent / "launcher/state/frameworks", tmp_path / "code"
    )
    fields = {"in_place": True, "standby": False, "env": ENVIRONMENT | {"PAUSE": "0.4"}}
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=1, slots=2, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        await client.change_project("default", preemption={"by_priority": True, "min_run_s": 0})
        run = await Run.submit(cluster, client, "with_accelerate.py", code, **fields)
        await run.until_printed(r"update 3\.")
        await client.submit({"script": "true", "resources": {"workers": 2}, "priority": 10})
        job = await client.wait(run.job_id, PATIENCE_S)
        assert (job["status"], job["generation"], job["restarts"]) == ("COMPLETED", 2, 0)
        (step,) = resumed_steps(await run.output(), "fetched")
        assert step >= 3
