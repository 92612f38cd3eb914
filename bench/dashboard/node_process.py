"""A real ``distroml-node`` whose log and history are filled to resemble months of use.

The other hosts are simulated within this process: each reports once a second that its ranks have made a step.
"""

from __future__ import annotations

import asyncio
import itertools
import math
import random
import sys
import time
from collections import defaultdict
from collections.abc import Sequence
from typing import Any

import msgspec

from bench.players import take_orders
from bench.processes import Broken, until
from distroml.model import Cause, FailureKind, Generation, JobStatus, Member, Result, levels
from distroml.model.commands import (
    AnyCommand,
    FailGeneration,
    FinishRun,
    FormGeneration,
    MarkRunning,
    RegisterNode,
    SubmitJob,
)
from distroml.model.reports import NodeReport, WorkerFact, WorkerPhase
from distroml.node.config.checked import load
from distroml.node.lifecycle import Node
from distroml.runtime.control.messages import MAX_METRIC_NAMES, MetricRecord
from distroml.runtime.control.protocol import WORKER_PROTOCOL
from distroml.runtime.history.records import Kind, StreamKey, encode_log, encode_metric
from distroml.spec import JobSpec

LARGE_JOB = "job-large"
"""The id of the running job that has the many metrics and log lines."""
RANKS, SLOTS = 16, 8
STEPS = 1000
FAILURES = 5
RUNS_WITH_CURVES = 32
REPORT_S = 1.0
PROPOSE_TIMEOUT_S = 60.0
RECORDS_AT_ONCE = 1000


def job_id(number: int) -> str:
    return f"job-{number:016x}"


def host(number: int) -> str:
    return f"host-{number:03}"


class Orders:
    """The commands that the benchmark can send to the node."""

    def __init__(self, node: Node) -> None:
        self._node, self._chance = node, random.Random(0)
        self._reporting: asyncio.Task[None] | None = None

    async def fill(self, jobs: int, nodes: int, metrics: int, lines: int) -> None:
        """Populate the node with hosts, jobs, metrics and log lines.

        Every fifth host runs a job, equally many jobs wait for a host that does not exist, and the rest have finished.
        """
        node, hosts = self._node, [host(number) for number in range(nodes - 1)]
        await until(lambda: node.raft.is_leader and node.registration.done, "the node to lead")
        # The coordinator would place the jobs by itself, and wait for their workers.
        turn = node.coordinator._turn
        node.coordinator._turn = lambda now: None  # type: ignore[method-assign]
        for name in hosts:
            await self._propose(
                RegisterNode(name=name, incarnation=1, http="http://127.0.0.1:1", slots=SLOTS)
            )
        busy = hosts[RANKS // SLOTS :: 5]
        ended = jobs - 1 - 2 * len(busy)
        for first in range(0, ended, len(hosts)):
            await asyncio.gather(*map(self._run_to_its_end, range(first, ended), hosts))
        for number, name in enumerate(busy):
            await self._submit(job_id(ended + 2 * number), SLOTS)
            await self._start(job_id(ended + 2 * number), [name] * SLOTS)
            await self._submit(job_id(ended + 2 * number + 1), 2, node_selector="pool=none")
        for number in range(RUNS_WITH_CURVES):
            await self._record_metrics(job_id(number), 1, 8)
        await self._run_large_job(hosts, metrics, lines)
        self._reporting = asyncio.create_task(self._report(hosts))
        await asyncio.sleep(2 * REPORT_S)
        node.coordinator._turn = turn  # type: ignore[method-assign]

    async def _propose(self, command: AnyCommand) -> None:
        outcome = await self._node.proposer.propose(command, PROPOSE_TIMEOUT_S)
        if outcome.error:
            raise Broken(f"{type(command).__name__} was refused: {outcome}")

    async def _submit(self, job: str, workers: int, **more: Any) -> None:
        chance = self._chance
        spec = {
            "name": f"{chance.choice(('resnet', 'llama', 'whisper'))}-{job[-5:]}",
            "group": f"sweep-{chance.randrange(200)}",
            "tags": {"data": f"v{chance.randrange(5)}"},
            "hyperparameters": {"lr": 10 ** chance.uniform(-5, -1), "batch_size": 256},
            "resources": {"workers": workers},
            "checkpointing": {"enabled": False},
            **more,
        }
        await self._propose(
            SubmitJob(job_id=job, run_id=f"run-{job}", spec=msgspec.convert(spec, JobSpec))
        )

    async def _start(self, job: str, hosts: Sequence[str], number: int = 1) -> None:
        members = tuple(Member(rank, rank, name, 1) for rank, name in enumerate(hosts))
        formed = Generation(number=number, members=members, formed_at=time.time(), reason="placed")
        await self._propose(FormGeneration(job_id=job, generation=formed))
        await self._propose(MarkRunning(job_id=job, generation=number, total_steps=100 * STEPS))

    async def _run_to_its_end(self, number: int, name: str) -> None:
        job, loss = job_id(number), self._chance.uniform(0.1, 3)
        await self._submit(job, 1)
        await self._start(job, [name])
        metrics = {"loss": loss, "accuracy": 1 - loss / 4}
        result = Result(state_digest="0" * 64, step=STEPS, epoch=1, metrics=metrics)
        await self._propose(
            FinishRun(
                job_id=job, generation=1, status=JobStatus.COMPLETED, reason="done", result=result
            )
        )

    async def _run_large_job(self, hosts: Sequence[str], metrics: int, lines: int) -> None:
        places = [hosts[rank // SLOTS] for rank in range(RANKS)]
        await self._submit(LARGE_JOB, RANKS)
        for number in range(1, FAILURES + 1):
            await self._start(LARGE_JOB, places, number)
            cause = Cause(kind=FailureKind.EXIT, rank=number, node=places[number], error="killed")
            await self._propose(
                FailGeneration(
                    job_id=LARGE_JOB,
                    generation=number,
                    cause=cause,
                    reason=f"worker {number} was killed",
                    backoff_s=0.0,
                    observed_at=time.time(),
                    highest_step=100 * number,
                )
            )
        await self._start(LARGE_JOB, places, FAILURES + 1)
        await self._record_metrics(LARGE_JOB, FAILURES + 1, metrics)
        began, per_rank = time.time() - STEPS, lines // RANKS
        for rank in range(RANKS):
            records = [
                encode_log(
                    began + STEPS * n / per_rank, f"rank {rank} has read batch {n} in 12.5 ms"
                )
                for n in range(per_rank)
            ]
            await self._append(LARGE_JOB, FAILURES + 1, rank, "logs", records)

    async def _record_metrics(self, job: str, generation: int, count: int) -> None:
        names = ["loss", *(f"layer{n // 20}/norm{n % 20}" for n in range(count - 1))]
        began, records = time.time() - STEPS, []
        for step in range(1, STEPS + 1):
            for first in range(0, count, MAX_METRIC_NAMES):
                values = {
                    name: math.exp(-step / 300) + 0.1 * self._chance.random()
                    for name in names[first : first + MAX_METRIC_NAMES]
                }
                record = MetricRecord(step=step, epoch=0, at=began + step, values=values)
                records.append(encode_metric(record))
        await self._append(job, generation, 0, "metrics", records)

    async def _append(
        self, job: str, generation: int, rank: int, kind: Kind, records: list[bytes]
    ) -> None:
        key, done = StreamKey(job, f"run-{job}", generation, rank, kind), 0
        while done < len(records):
            done = self._node.history.append(key, done, records[done : done + RECORDS_AT_ONCE])
            await asyncio.sleep(0)

    async def _report(self, hosts: Sequence[str]) -> None:
        ranks = defaultdict(list)
        for job in self._node.replica.state.active_jobs():
            for member in job.generation.members if job.generation else ():
                ranks[member.node].append((job, member.rank))
        for sequence in itertools.count(1):
            for name in hosts:
                workers = tuple(
                    WorkerFact(
                        job_id=job.job_id,
                        run_id=job.run_id,
                        generation=job.generation_number,
                        rank=rank,
                        phase=WorkerPhase.TRAINING,
                        step=STEPS + sequence,
                    )
                    for job, rank in ranks[name]
                )
                report = NodeReport(
                    node=name,
                    incarnation=1,
                    sequence=sequence,
                    at=time.time(),
                    slots=SLOTS,
                    workers=workers,
                    applied_index=self._node.replica.state.index,
                    cpu_percent=self._chance.uniform(60, 100) if workers else 1.0,
                    worker_protocol=WORKER_PROTOCOL,
                    level=levels.NEWEST,
                )
                self._node._take_report(name, msgspec.msgpack.encode(report))
            await asyncio.sleep(REPORT_S)


async def _main(argv: Sequence[str]) -> None:
    node, stop = Node(load(argv, {}), 1), asyncio.Event()
    running = asyncio.create_task(node.run(stop))
    obeying = asyncio.create_task(take_orders({"fill": Orders(node).fill}))
    await asyncio.wait({running, obeying}, return_when=asyncio.FIRST_COMPLETED)
    stop.set()
    await running


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
