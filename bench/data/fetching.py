"""Measures each host's downloads from the bucket in the first epoch, in the second, and after a host is lost."""

from __future__ import annotations

import math
import os
import time
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, aclosing, asynccontextmanager
from typing import Any

from bench import ours
from bench.data.bucket import Meter, bucket_at, leading_to
from bench.data.loaders import BATCH
from bench.data.samples import Sample
from bench.data.sides import ENVIRON
from bench.data.workload import Scale, files_of, register
from bench.live_job import ENDLESS_EPOCHS
from bench.parts import Bench
from bench.processes import Broken, within
from bench.table import Aim, Row, alone
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster

SHARE_AIM, NOTHING_AIM = Aim("ours", "<=", 1.05), Aim("ours", "<=", 0)
UNIT = "fair shares"


def features(sample: Sample) -> Sample:
    """Transform a text sample into features and a label for a small model."""
    return {"x": [float(ord(character)) for character in sample["text"][:4]], "y": sample["id"] % 2}


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Measure the downloads of a job with one rank per host, in fair shares (dataset size divided by hosts)."""
    scale, files = bench.scale, await files_of(bench, "jsonl")
    share_bytes = sum(path.stat().st_size for path in files.iterdir()) / scale.hosts
    epoch_steps = math.ceil(scale.corpus.samples / BATCH)
    async with (
        bucket_at(bench.directory) as bucket,
        _hosts(bench, bucket.endpoint) as (cluster, meters),
        cluster.client() as client,
    ):
        url = await bucket.holding(files)
        dataset = await register(client, "corpus", url, chunk_bytes=scale.chunk_bytes)
        bench.say(f"fetch: two epochs on {scale.hosts} hosts")
        began_s = time.time()
        job_id = (await client.submit(_spec(dataset, scale.hosts)))["job_id"]
        first_s = await _reached(client, job_id, epoch_steps)
        second_s = await _reached(client, job_id, 2 * epoch_steps)
        lost = min(cluster.nodes.keys() - {await cluster.leader()})
        bench.say(f"fetch: host {lost} is lost")
        cluster.nodes[lost].power_off()
        job = await cluster.until(
            lambda: client.job(job_id),
            lambda job: len(job["workers"]) == scale.hosts - 1 and job["status"] == "RUNNING",
            "the job to go on without the host",
            timeout_s=ours.RUN_TIMEOUT_S,
        )
        whole_epoch_later = (job["step"] // epoch_steps + 2) * epoch_steps
        after_s = await _reached(client, job_id, whole_epoch_later)
        await client.cancel(job_id)

    def shares(begin_s: float, end_s: float) -> list[float]:
        return [meter.bytes_between(begin_s, end_s) / share_bytes for meter in meters.values()]

    first = shares(began_s, first_s)
    per_host = ", ".join(f"{share:.3f}" for share in first)
    note = f"{scale.hosts} hosts fetched {per_host} shares of {share_bytes / 2**20:.1f} MiB"
    return [
        alone("from the bucket, epoch 1: the host that fetched most", [max(first)], unit=UNIT, aim=SHARE_AIM, note=note),
        alone("from the bucket, epoch 2: all hosts", [sum(shares(first_s, second_s))], unit=UNIT, aim=NOTHING_AIM),
        alone("from the bucket, after a host was lost: all others", [sum(shares(second_s, after_s))], unit=UNIT, aim=SHARE_AIM),
    ]  # fmt: skip


def _spec(dataset: str, hosts: int) -> dict[str, Any]:
    return {
        "model": "mlp",
        "model_options": {"hidden": 16, "layers": 1},
        "dataset": dataset,
        "dataset_options": {
            "transform": f"{__name__}:features",
            "inputs": "x",
            "targets": "y",
            "classes": 2,
        },
        "resources": {"workers": hosts, "min_workers": hosts - 1},
        "hyperparameters": {"batch_size": BATCH, "epochs": ENDLESS_EPOCHS},
        "checkpointing": {"enabled": False},
    }


@asynccontextmanager
async def _hosts(
    bench: Bench[Scale], endpoint: str
) -> AsyncIterator[tuple[LocalCluster, Mapping[str, Meter]]]:
    """Run a cluster in which each node reaches the bucket through its own ``Meter``."""
    cluster = LocalCluster(bench.directory / "ours", nodes=bench.scale.hosts, slots=1)
    meters: dict[str, Meter] = {}
    async with AsyncExitStack() as stack:
        for name in cluster.nodes:
            meters[name] = Meter(endpoint)
            stack.callback(meters[name].close)
        stack.push_async_exit(cluster)
        for name, node in cluster.nodes.items():
            node.start({**os.environ, **ENVIRON, **leading_to(meters[name].url)})
        await cluster.wait_ready()
        yield cluster, meters


async def _reached(client: AsyncClient, job_id: str, step: int) -> float:
    """Wait until the job completes a step, and return the Unix time at which it did."""
    async with (
        within(ours.RUN_TIMEOUT_S, f"step {step} of job {job_id}"),
        aclosing(ours.steps(client, job_id)) as events,
    ):
        async for event in events:
            if event["step"] >= step:
                return ours.seconds_of(event["at"])
    job = await client.job(job_id)
    raise Broken(f"job {job_id} is {job['status']} before step {step}: {job['reason']}")
