"""A job on real nodes whose recovery from repeated failures of ranks, nodes or the leader is measured.

Each fault is injected during steady training, and is over when its incident has all its phases. Like a user's client,
the client knows all nodes and fails over between them.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import aclosing, asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec import Struct

from bench import ours
from bench.processes import Broken, within
from bench.workloads import STEPS_BEFORE_KILL
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.spec import JobSpec

NODES = 3
SLOTS = 2
"""The slots per node, enough for the four ranks to fit on any two nodes."""
WORKERS = 4
ENDLESS_EPOCHS = 1_000_000
NEXT_STEP_TIMEOUT_S = 60.0
INCIDENT_TIMEOUT_S = 30.0
STEPS_BETWEEN = 20
"""The steps between two faults. This progress keeps them from counting as repeated failures."""
PHASES = ("detect", "decide", "abort", "rendezvous", "restore", "first_step", "total")

Disturb = Callable[[dict[str, Any]], float]
"""A function that injects a fault, given the job's view, and returns the Unix time of the injection."""


class Recovery(Struct, frozen=True, kw_only=True):
    """The measurements of the recovery from one fault."""

    seen_s: float
    """The time from the fault until a client saw a completed step of a later generation."""
    first_step_s: float
    """The time from the fault until the last rank completed a step of that generation, by the rank's clock."""
    phases_ms: dict[str, float]
    """The durations of the incident's phases, which start when the failure is first observed."""
    steps_lost: int
    reason: str
    source: str


class LiveJob:
    """A handle for injecting faults into a running job and measuring its recovery."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient, job_id: str) -> None:
        self.cluster, self.client, self.job_id = cluster, client, job_id

    async def view(self) -> dict[str, Any]:
        """Fetch the job's current view from the API."""
        return dict(await self.client.job(self.job_id))

    async def until_steady(self, steps: int = STEPS_BETWEEN) -> dict[str, Any]:
        """Wait until the job has completed ``steps`` more steps and every rank has a pid, and return its view."""
        reached = (await self.view())["step"] + steps
        view: dict[str, Any] = await self.cluster.until(
            self.view,
            lambda job: job["step"] >= reached and all(w["pid"] for w in job["workers"]),
            f"job {self.job_id} to reach step {reached}",
            timeout_s=NEXT_STEP_TIMEOUT_S,
        )
        return view

    async def recover_from(self, disturb: Disturb) -> Recovery:
        """Inject a fault right after a completed step, and measure the recovery.

        Raises:
            Broken: no new step or complete incident followed in time.
        """
        view = await self.until_steady()
        generation, harmed_at = view["generation"], 0.0
        seen: dict[int, float] = {}
        watching: asyncio.Task[dict[str, Any]] | None = None
        async with (
            within(NEXT_STEP_TIMEOUT_S, f"a step of job {self.job_id} in a later generation"),
            aclosing(ours.steps(self.client, self.job_id, cursor="now")) as events,
        ):
            await anext(events)
            harmed_at = disturb(view)
            async for event in events:
                # A new generation also resends earlier steps whose reports may have been lost.
                if event["generation"] > generation:
                    seen.setdefault(event["step"], time.time())
                    if watching is None:
                        watching = asyncio.create_task(self._incident(generation))
                    if watching.done() and max(seen) > watching.result()["resume_step"]:
                        break
            else:
                raise Broken(f"job {self.job_id} ended: {(await self.view())['reason']}")
        incident = watching.result()
        return Recovery(
            seen_s=min(at for step, at in seen.items() if step > incident["resume_step"])
            - harmed_at,
            first_step_s=ours.seconds_of(incident["first_step_at"]) - harmed_at,
            phases_ms=incident["phases_ms"],
            steps_lost=incident["steps_lost"],
            reason=incident["reason"],
            source=incident["source"],
        )

    async def _incident(self, generation: int) -> dict[str, Any]:
        """Wait for a completed incident of this generation or a later one, and return it."""

        def is_whole(answer: dict[str, Any]) -> bool:
            newest = answer["incidents"][-1:]
            return any(i["generation"] >= generation and i["first_step_at"] for i in newest)

        response = await self.cluster.until(
            lambda: self.client.incidents(self.job_id),
            is_whole,
            f"the incident of generation {generation} of job {self.job_id}",
            timeout_s=INCIDENT_TIMEOUT_S,
        )
        incident: dict[str, Any] = response["incidents"][-1]
        return incident


@asynccontextmanager
async def cluster_at(directory: Path) -> AsyncIterator[LocalCluster]:
    """Run a three-node cluster, and yield it once it can fork workers."""
    async with LocalCluster(directory / "ours", nodes=NODES, slots=SLOTS) as cluster:
        await until_warm(cluster)
        yield cluster


@asynccontextmanager
async def training(cluster: LocalCluster, spec: JobSpec) -> AsyncIterator[LiveJob]:
    """Submit a job to a warm, idle cluster, yield it once it trains steadily, and cancel it on exit."""
    async with cluster.client() as client:
        await until_warm(cluster)
        job_id = (await client.submit(spec))["job_id"]
        try:
            await cluster.until(
                lambda: client.job(job_id),
                lambda job: job["step"] >= STEPS_BEFORE_KILL,
                f"job {job_id} to complete {STEPS_BEFORE_KILL} steps",
                timeout_s=ours.FIRST_STEP_TIMEOUT_S,
            )
            yield LiveJob(cluster, client, job_id)
        finally:
            await ours.cancel(cluster, client, job_id)


async def until_warm(cluster: LocalCluster, *names: str) -> None:
    """Wait until the named nodes (default: all) can fork a worker at once."""
    for name in names or cluster.nodes:
        async with cluster.client(name) as client:
            await _warm(cluster, client, name)


def _warm(cluster: LocalCluster, client: AsyncClient, name: str) -> Awaitable[Any]:
    return cluster.until(
        client.health,
        lambda response: bool(response["details"]["warm"]),
        f"the forkserver of node {name} to be warm",
        timeout_s=ours.FIRST_STEP_TIMEOUT_S,
    )
