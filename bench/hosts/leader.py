"""Measures the load that simulated hosts and their jobs put on the leader."""

from __future__ import annotations

import asyncio
from typing import Any

import msgspec

from bench.hosts.scale import Scale
from bench.hosts.simulated import CHOSEN, SLOTS, Simulated, Spent, simulated
from bench.http_load import closed_loop, post
from bench.parts import Bench
from bench.table import Aim, Row, alone, compare, percentile
from distroml.consensus.state import MAX_JOBS

WAITING = {"name": "waits", "node_selector": "pool=none"}
"""A job that no host matches."""
SWEEP = 500
"""Jobs that are submitted at once; the hosts then catch up."""
CLIENTS = 16
SETTLE_S = 6.0
"""The wait before measuring. The coordinator examines a new job in every turn for its first 5 s."""


async def rest(bench: Bench[Scale]) -> list[Row]:
    """Measure the leader with idle hosts and a full queue of jobs that match none of them."""
    scale, rows = bench.scale, []
    for hosts in scale.hosts:
        bench.say(f"rest: {hosts:,} hosts")
        directory = bench.directory / str(hosts)
        directory.mkdir()
        async with simulated(directory, voters=scale.voters, hosts=hosts) as cluster:
            for first in range(0, scale.queued_jobs, SWEEP):
                await cluster.ask(
                    "submit", spec=WAITING, count=min(SWEEP, scale.queued_jobs - first)
                )
                await cluster.ask("until_settled")
            windows = [
                await cluster.spent_on(asyncio.sleep(scale.window_s / 2))
                for _ in range(scale.rounds)
            ]
        what = f"at rest, {hosts:,} hosts, {scale.queued_jobs:,} queued jobs"
        rows += [
            alone(f"{what}: leader", [window.cpu_s / window.wall_s for window in windows], unit="cores", aim=Aim("ours", "<", 0.5)),
            alone(f"{what}: through the leader", [_mb(window) / window.wall_s for window in windows], unit="MB/s"),
            alone(f"{what}: elections", [sum(window.term for window in windows)], unit="", aim=Aim("ours", "<", 1)),
        ]  # fmt: skip
    return rows


async def large(bench: Bench[Scale]) -> list[Row]:
    """Measure the leader's total work while a large job starts, and while it recovers from a lost host."""
    scale, hosts = bench.scale, bench.scale.hosts[-1]
    bench.say(f"large: {scale.ranks:,} ranks among {hosts:,} hosts")
    filled = scale.ranks // SLOTS + 1
    async with simulated(
        bench.directory, voters=scale.voters, hosts=hosts, chosen=filled
    ) as cluster:
        job_ids: list[str] = []

        async def form() -> None:
            job_ids.extend(await _run(cluster, scale.ranks, 1, node_selector=CHOSEN))

        async def recover(node: str) -> None:
            await cluster.lose(node)
            await cluster.ask("until_running", job_ids=job_ids, generation=2)

        forming = await cluster.spent_on(form())
        await asyncio.sleep(scale.window_s / 5)
        victim = await cluster.ask("node_of", job_id=job_ids[0], rank=scale.ranks // 2)
        recovering = await cluster.spent_on(recover(victim))
    rows = []
    for verb, spent, most_s in (("forms", forming, 3), ("recovers", recovering, 1)):
        what = f"a job of {scale.ranks:,} ranks {verb}"
        note = f"on {filled} of {hosts:,} hosts, within {spent.wall_s:.1f} s"
        rows += [
            alone(f"{what}: leader's CPU time", [spent.cpu_s], aim=Aim("ours", "<=", most_s), note=note),
            alone(f"{what}: through the leader", [_mb(spent)], unit="MB", aim=Aim("ours", "<", 50)),
        ]  # fmt: skip
    return rows


async def turn(bench: Bench[Scale]) -> list[Row]:
    """Measure the coordinator's turn while every host is fully occupied by one training job."""
    scale, jobs = bench.scale, bench.scale.running_jobs
    bench.say(f"turn: {jobs:,} running jobs")
    async with simulated(bench.directory, voters=scale.voters, hosts=jobs) as cluster:
        await _run(cluster, SLOTS, jobs, resources={"workers": SLOTS, "one_node": True})
        await asyncio.sleep(SETTLE_S)
        spent = await cluster.spent_on(asyncio.sleep(scale.window_s))
    what, turns_ms = (
        f"{jobs:,} running jobs of {SLOTS} ranks",
        [1000 * seconds for seconds in spent.turns_s],
    )
    note = f"the longest took {percentile(turns_ms, 1.0):.0f} ms"
    return [
        alone(f"{what}: CPU time of a turn", turns_ms, unit="ms", aim=Aim("ours", "<=", 20), note=note),
        alone(f"{what}: leader", [spent.cpu_s / spent.wall_s], unit="cores"),
        alone(f"{what}: through the leader", [_mb(spent) / spent.wall_s], unit="MB/s"),
    ]  # fmt: skip


async def submits(bench: Bench[Scale]) -> list[Row]:
    """Compare the HTTP submit rate of a single voter after many finished jobs with that of a new node."""
    scale = bench.scale
    bench.say(f"submits: after {scale.finished_jobs:,} finished jobs")
    async with simulated(bench.directory, voters=1, hosts=0) as cluster:
        for left in range(scale.finished_jobs, 0, -SWEEP):
            await cluster.ask("submit", spec=WAITING, count=min(SWEEP, left))
            await cluster.ask("cancel_queued")
            if left > MAX_JOBS + SWEEP:
                await cluster.ask("remove_ended")  # they would be evicted, at ten times the cost
        used, new = [], []
        for number in range(scale.submit_rounds):
            used.append(await _submit_rate(cluster, scale.submits))
            (directory := bench.directory / f"new-{number}").mkdir()
            async with simulated(directory, voters=1, hosts=0) as empty:
                new.append(await _submit_rate(empty, scale.submits))
    return [
        compare(
            f"submits per CPU second after {scale.finished_jobs:,} finished jobs",
            "1/s",
            "higher",
            ours=used,
            peer_name="a new node",
            peer=new,
            aim=Aim("ratio", ">=", 0.5),
            note=f"it holds the newest {MAX_JOBS:,}, the most that a cluster keeps",
        )
    ]


async def _submit_rate(cluster: Simulated, count: int) -> float:
    request = post("/api/jobs", msgspec.json.encode(WAITING))
    endpoints = [("127.0.0.1", port) for port in cluster.http_ports.values()]
    spent = await cluster.spent_on(closed_loop(endpoints, lambda: request, CLIENTS, 120, count))
    await cluster.ask("cancel_queued")
    return spent.entries / spent.cpu_s


async def _run(cluster: Simulated, ranks: int, jobs: int, **fields: Any) -> list[str]:
    spec: dict[str, Any] = {
        "resources": {"workers": ranks},
        "hyperparameters": {"batch_size": ranks},
        "checkpointing": {"enabled": False},
        **fields,
    }
    job_ids: list[str] = await cluster.ask("submit", spec=spec, count=jobs)
    await cluster.ask("until_running", job_ids=job_ids, generation=1)
    return job_ids


def _mb(spent: Spent) -> float:
    return spent.size_bytes / 1e6
