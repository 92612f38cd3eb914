"""``recovery`` and ``steps``: each turn starts the job of ``bench recovery``, times its steps, then kills ranks."""

from __future__ import annotations

import random
import signal
import statistics
import time
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from functools import partial

from bench import live_job, ours
from bench.compare.stage import Figure, Setup, Stage, Turn, Values, cluster_of
from bench.live_job import LiveJob
from bench.processes import Broken, within
from bench.recovery import agent_shares, endless, signalling
from bench.table import median
from distroml.local_cluster import LocalCluster

RECOVERY = Figure("recovery", "kill to the next step, p50", "s", "lower")
PHASES = {
    phase: Figure("recovery", phase.replace("_", " "), "ms", "lower", judged=False)
    for phase in live_job.PHASES
}
STEPS = Figure("steps", f"steps of {live_job.WORKERS} ranks", "1/s", "higher")
AGENT = Figure("steps", "mean CPU time of an agent", "% of a core", "lower")


@asynccontextmanager
async def _start(setup: Setup) -> AsyncIterator[Turn]:
    async with cluster_of(
        setup.side, setup.directory, nodes=live_job.NODES, slots=live_job.SLOTS
    ) as cluster:
        await live_job.until_warm(cluster)
        yield partial(_turn, setup, cluster)


async def _turn(setup: Setup, cluster: LocalCluster, number: int) -> Values:
    # It matters which ranks are on the leader, so both sides have the same one, and the same victims.
    leader = list(cluster.nodes)[number % len(cluster.nodes)]
    if await cluster.leader() != leader:
        async with cluster.client() as client:
            await client.transfer_leadership(leader)
    values: Values = {}
    async with live_job.training(cluster, endless()) as job:
        setup.side.verify(*(worker["pid"] for worker in (await job.view())["workers"]))
        if STEPS.part in setup.parts:
            values |= await _steps(job, setup.scale.steps_s)
        if RECOVERY.part in setup.parts:
            kill = signalling(random.Random(number), signal.SIGKILL)
            recoveries = [await job.recover_from(kill) for _ in range(setup.scale.kills)]
            values[RECOVERY] = median([recovery.first_step_s for recovery in recoveries])
            for phase, figure in PHASES.items():
                values[figure] = median(
                    [recovery.phases_ms.get(phase, 0.0) for recovery in recoveries]
                )
    return values


async def _steps(job: LiveJob, seconds: float) -> Values:
    """Measure the step rate and the agents' CPU use, without sending requests during the window.

    The rate uses the ranks' own timestamps, because the job view lags by up to one report.
    """
    began = time.time()
    shares = await agent_shares(job.cluster, seconds)
    stamps: list[float] = []
    async with (
        within(live_job.NEXT_STEP_TIMEOUT_S, f"the steps of job {job.job_id}"),
        aclosing(ours.steps(job.client, job.job_id)) as events,
    ):
        async for event in events:
            if (at := ours.seconds_of(event["at"])) >= began:
                stamps.append(at)
            if len(stamps) > 1 and at >= began + seconds:
                rate = (len(stamps) - 1) / (at - stamps[0])
                return {STEPS: rate, AGENT: statistics.fmean(shares)}
    raise Broken(f"job {job.job_id} ended: {(await job.view())['reason']}")


STAGE = Stage(figures=(RECOVERY, *PHASES.values(), STEPS, AGENT), start=_start, usual_s=160)
