"""The DistroML side of a training benchmark: submits a job to a local cluster and observes it through the API."""

from __future__ import annotations

import time
from collections.abc import AsyncGenerator
from contextlib import aclosing
from datetime import datetime
from typing import Any

from bench.processes import Broken, within
from bench.workloads import TrainedRun
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.spec import JobSpec

FIRST_STEP_TIMEOUT_S = 60.0
RUN_TIMEOUT_S = 300.0
END_TIMEOUT_S = 30.0


async def time_to_first_step(cluster: LocalCluster, client: AsyncClient, spec: JobSpec) -> float:
    """Return the seconds from submitting a job until the client sees its first step. The job is then cancelled."""
    began = time.monotonic()
    job_id = (await client.submit(spec))["job_id"]
    try:
        async with (
            within(FIRST_STEP_TIMEOUT_S, f"the first step of job {job_id}"),
            aclosing(steps(client, job_id)) as events,
        ):
            await anext(events)
            return time.monotonic() - began
    finally:
        await cancel(cluster, client, job_id)


async def train(client: AsyncClient, spec: JobSpec) -> TrainedRun:
    """Run a job to completion without following its metrics, then read its step times from its history.

    Raises:
        Broken: the job did not complete in its first generation.
    """
    job_id = (await client.submit(spec))["job_id"]
    job = await client.wait(job_id, RUN_TIMEOUT_S)
    if job["status"] != "COMPLETED" or job["restarts"]:
        raise Broken(f"job {job_id} is {job['status']}: {job['reason']}")
    stamps: list[float] = []
    loss = 0.0
    async with (
        within(END_TIMEOUT_S, f"the recorded steps of job {job_id}"),
        aclosing(steps(client, job_id)) as events,
    ):
        async for event in events:
            stamps.append(seconds_of(event["at"]))
            loss = event["loss"]
    if len(stamps) != job["total_steps"]:
        raise Broken(f"job {job_id} reported {len(stamps)} of {job['total_steps']} steps")
    return TrainedRun(stamps, loss)


def seconds_of(at: str) -> float:
    """Convert an API timestamp to Unix seconds."""
    return datetime.fromisoformat(at).timestamp()


async def steps(
    client: AsyncClient, job_id: str, cursor: str | None = None
) -> AsyncGenerator[dict[str, Any]]:
    """Yield a job's metric events for completed steps, skipping evaluations."""
    async with aclosing(client.stream(job_id, cursor, types=["metric"])) as events:
        async for event in events:
            if "step_time" in event:
                yield dict(event)


async def cancel(cluster: LocalCluster, client: AsyncClient, job_id: str) -> None:
    """Cancel a job and wait until its workers have exited, so that they do not affect the next measurement."""
    await client.cancel(job_id)
    await client.wait(job_id, END_TIMEOUT_S)
    await cluster.until(
        client.workers,
        lambda response: not response["workers"],
        f"the workers of job {job_id} to end",
        timeout_s=END_TIMEOUT_S,
    )
