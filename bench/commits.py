"""Measures commits of small checkpoints by four ranks on three nodes, including replication, manifest and log.

This is the fixed overhead of a checkpoint. Commits are observed as a user would, through a client of each node.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterable
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from pathlib import Path

from msgspec.structs import replace

from bench import live_job
from bench.live_job import ENDLESS_EPOCHS, WORKERS, LiveJob
from bench.processes import until
from bench.workloads import SMALL
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.runtime.checkpoint.format.manifest import checkpoint_directory
from distroml.spec import JobSpec

KEPT = 1000
"""The number of checkpoints to retain, so that their files still exist when they are inspected."""
COMMIT_TIMEOUT_S = 30.0

Seen = dict[int, float]
"""The Unix time at which one node reported the commit of each step."""


def small(every_n_steps: int | None, store: str = "local") -> JobSpec:
    """Return the spec of a four-rank job with a 0.3 MB state. It never saves if ``every_n_steps`` is None."""
    spec = SMALL.spec(WORKERS, epochs=ENDLESS_EPOCHS, checkpoint_every=every_n_steps)
    checkpointing = replace(spec.checkpointing, store=store, keep_last=KEPT)
    return replace(spec, checkpointing=checkpointing)


async def latencies_s(cluster: LocalCluster, spec: JobSpec, commits: int) -> list[float]:
    """Return, per commit, the seconds from the last shard or replica file until the last node reported it.

    A file counts from its rename. The kernel's file timestamps lag by up to a tick (4 ms), so the result is never too
    low.
    """
    async with live_job.training(cluster, spec) as job:
        run_id = (await job.view())["run_id"]
        async with _watched(cluster, job) as seen:
            everywhere = await _told_by_all(seen, commits)
        latencies = []
        for step, reported_s in everywhere.items():
            path = checkpoint_directory(job.job_id, run_id, step)
            shared = Path(spec.checkpointing.store.removeprefix("file://"), path)
            latencies.append(reported_s - _in_place_s(cluster.copies(path) or [shared]))
    return latencies


async def rates(cluster: LocalCluster, spec: JobSpec, duration_s: float) -> tuple[float, float]:
    """Return a job's steady commits and steps per second. The window is extended until it has made progress."""
    async with live_job.training(cluster, spec) as job, _watched(cluster, job) as seen:
        first, began_s = (await job.view())["step"], time.time()
        for own in seen:
            own.clear()
        await asyncio.sleep(duration_s)
        if spec.saves:
            await _told_by_all(seen, 1)
        view = await cluster.until(job.view, lambda view: view["step"] > first, "another step")
        last, ended_s = view["step"], time.time()
        committed = min(map(len, seen))
    took_s = ended_s - began_s
    return committed / took_s, (last - first) / took_s


@asynccontextmanager
async def _watched(cluster: LocalCluster, job: LiveJob) -> AsyncIterator[list[Seen]]:
    """Record the commits that each node reports, for the duration of the context."""
    seen: list[Seen] = [{} for _ in cluster.nodes]
    async with AsyncExitStack() as stack:
        tasks = []
        for name, own in zip(cluster.nodes, seen, strict=True):
            client = await stack.enter_async_context(cluster.client(name))
            tasks.append(asyncio.create_task(_watch(client, job.job_id, own)))
        try:
            yield seen
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def _watch(client: AsyncClient, job_id: str, seen: Seen) -> None:
    async with aclosing(client.stream(job_id, "now", types=["checkpoint"])) as messages:
        async for message in messages:
            if message["type"] == "checkpoint" and message["event"] == "committed":
                seen[message["step"]] = time.time()


async def _told_by_all(seen: list[Seen], commits: int) -> Seen:
    """Wait until all nodes have reported ``commits`` commits, and return the time of each step's last report."""

    def everywhere() -> list[int]:
        return sorted(set.intersection(*(set(times) for times in seen)))

    await until(
        lambda: len(everywhere()) >= commits, f"{commits} commits", COMMIT_TIMEOUT_S + commits
    )
    return {step: max(times[step] for times in seen) for step in everywhere()[:commits]}


def _in_place_s(places: Iterable[Path]) -> float:
    shards = [file for directory in places for file in directory.glob("*.safetensors")]
    return max(file.stat().st_ctime_ns for file in shards) / 1e9
