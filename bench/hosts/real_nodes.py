"""Measures many real nodes on this machine, with a job that loses a worker, a host and the leader."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from typing import Any

from bench.hosts.scale import Scale
from bench.live_job import LiveJob
from bench.parts import Bench
from bench.processes import Broken, exact_cpu_s
from bench.table import Aim, Row, alone
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster

VOTERS = 3
WITH_SLOTS = 5
"""The number of learners that have a slot. Each of them loads torch."""
START_AT_ONCE = 4
STEPS = 600
RUN_TIMEOUT_S = 240.0
SPEC: dict[str, Any] = {
    "name": "many-nodes",
    "resources": {"workers": WITH_SLOTS - 1},
    "checkpointing": {"every_n_steps": 100},
    "steps": STEPS,
    "max_restarts": 10,
}


async def real(bench: Bench[Scale]) -> list[Row]:
    count = bench.scale.real_nodes
    bench.say(f"real: {count} nodes")
    slots = [0] * (count - WITH_SLOTS) + [1] * WITH_SLOTS
    cluster = LocalCluster(bench.directory, nodes=VOTERS, learners=count - VOTERS, slots=slots)
    # Start the learners in batches, or they would starve the voters of CPU.
    waiting = [cluster.nodes.pop(name) for name in list(cluster.nodes)[VOTERS:]]
    async with cluster, cluster.client() as client:
        while waiting:
            batch = [waiting.pop() for _ in waiting[:START_AT_ONCE]]
            for node in batch:
                cluster.nodes[node.name] = node
                node.start(cluster.environ)
            await cluster.wait_ready(*(node.name for node in batch))
        reference = await _digest(client, (await client.submit(SPEC))["job_id"])
        cores = await _cores(cluster, bench.scale.window_s / 2)
        job = LiveJob(cluster, client, (await client.submit(SPEC))["job_id"])
        lost = await _disturb(job)
        differs = await _digest(client, job.job_id) != reference
    what = f"{count} real nodes"
    return [
        alone(f"{what} at rest: all together", [cores], unit="cores"),
        *(alone(f"{what}: from a lost {name} to the next step", [took_s]) for name, took_s in lost.items()),
        alone(f"{what}: results that differ from the calm run's", [differs], unit="", aim=Aim("ours", "<", 1)),
    ]  # fmt: skip


async def _disturb(job: LiveJob) -> dict[str, float]:
    nodes = job.cluster.nodes

    def kill_worker(view: dict[str, Any]) -> float:
        os.kill(view["workers"][1]["pid"], signal.SIGKILL)
        return time.time()

    def power_off(view: dict[str, Any]) -> float:
        nodes[view["workers"][0]["node"]].power_off()
        return time.time()

    took_s = {
        "worker": (await job.recover_from(kill_worker)).first_step_s,
        "host": (await job.recover_from(power_off)).first_step_s,
    }
    leader = nodes[await job.cluster.leader()]

    def kill_both(view: dict[str, Any]) -> float:
        leader.power_off()
        return kill_worker(view)

    return took_s | {"leader and worker": (await job.recover_from(kill_both)).first_step_s}


async def _digest(client: AsyncClient, job_id: str) -> str:
    job = await client.wait(job_id, RUN_TIMEOUT_S)
    if job["status"] != "COMPLETED" or job["result"] is None:
        raise Broken(f"job {job_id} is {job['status']}: {job['reason']}")
    return job["result"]["state_digest"]


async def _cores(cluster: LocalCluster, window_s: float) -> float:
    pids = [node.pid for node in cluster.nodes.values() if node.pid]
    before_s = sum(map(exact_cpu_s, pids))
    await asyncio.sleep(window_s)
    return (sum(map(exact_cpu_s, pids)) - before_s) / window_s
