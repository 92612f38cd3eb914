"""A real ``distroml-node`` that can be filled with jobs and their history, and counts its history traffic."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from typing import Any

import msgspec
from msgspec.structs import replace

from bench.hosts.records import job_id, key_of, log_lines, metrics
from bench.hosts.voter_process import main
from bench.processes import Broken, until
from distroml.consensus.transport.frames import HEADER_BYTES, Channel
from distroml.model import Generation, Job, JobStatus, Member, Result
from distroml.model.commands import (
    AnyCommand,
    FinishRun,
    FormGeneration,
    MarkRunning,
    RegisterNode,
    SubmitJob,
)
from distroml.node.lifecycle import Node
from distroml.spec import JobSpec

WAIT_S = 120.0
JOBS_AT_ONCE = 200
RECORDS = 20
"""The number of records in each stream of a finished job."""
_CHANNELS = (Channel.STORE, Channel.HISTORY_QUERIES)
_SPEC = msgspec.convert(
    {"name": "sweep", "resources": {"workers": 1}, "checkpointing": {"enabled": False}}, JobSpec
)


class Orders:
    """The commands that the benchmark can send to the node.

    The coordinator is disabled, because it would wait for workers that do not exist.
    """

    def __init__(self, node: Node) -> None:
        self._node, self._size_bytes = node, 0
        node.coordinator._turn = lambda now: None  # type: ignore[method-assign]
        self._metrics, self._lines = metrics(0, RECORDS), log_lines(0, RECORDS)
        send, take = node.links.send, node.links.frame

        def counted_send(peer: str, channel: Channel, body: bytes) -> bool:
            self._count(channel, body)
            return send(peer, channel, body)

        def counted_take(connection: Any, channel: int, body: bytes) -> None:
            self._count(channel, body)
            take(connection, channel, body)

        node.links.send, node.links.frame = counted_send, counted_take  # type: ignore[method-assign]

    def _count(self, channel: int, body: bytes) -> None:
        self._size_bytes += len(body) + HEADER_BYTES if channel in _CHANNELS else 0

    async def ready(self) -> None:
        node = self._node
        await until(lambda: node.registration.done and bool(node.raft.leader), "a leader", WAIT_S)

    async def start_jobs(self, hosts: list[str]) -> None:
        """Register the hosts and start one job on each."""
        await self._register(hosts)
        await asyncio.gather(*(self._start(number, host) for number, host in enumerate(hosts)))

    async def run_jobs(self, first: int, end: int) -> None:
        """Run the jobs numbered from ``first`` up to ``end`` to completion, each with metrics and logs."""
        hosts = [f"host-{number}" for number in range(JOBS_AT_ONCE)]
        await self._register([host for host in hosts if host not in self._node.replica.state.nodes])
        for start in range(first, end, JOBS_AT_ONCE):
            await asyncio.gather(*map(self._run, range(start, end), hosts))
            await self._node.history.settled()

    async def copy_first_job(self, first: int, end: int) -> None:
        """Clone the first job directly into the state and a Raft snapshot.

        This bypasses the log, so it is much faster than ``run_jobs`` but works only in a single-node cluster.
        """
        node, jobs = self._node, {}
        model = msgspec.msgpack.encode(node.replica.state.jobs[job_id(0)])
        for number in range(first, end):
            key = key_of(number, "logs")
            job = msgspec.msgpack.decode(model, type=Job)
            jobs[key.job_id] = replace(job, job_id=key.job_id, run_id=key.run_id)
            self._record(number)
            if number % JOBS_AT_ONCE == 0:
                await node.history.settled()
        node.replica.state = replace(node.replica.state, jobs=node.replica.state.jobs | jobs)
        node.raft.core.raft.compact()

    async def until_stored(self, jobs: int, records: int) -> None:
        """Wait until each of the first ``jobs`` jobs has ``records`` records on this node."""
        heads = self._node.history.heads

        def has_all() -> bool:
            return all(sum(heads(job_id(number)).values()) == records for number in range(jobs))

        await until(has_all, "all history to arrive", WAIT_S)

    async def counts(self) -> dict[str, float]:
        node = self._node
        return {
            "wall_s": time.monotonic(),
            "cpu_s": time.process_time(),
            "size_bytes": self._size_bytes,
            "stored_bytes": node.history.size_bytes,
            "replayed": node.replica.state.index - node.raft.status().snapshot_index,
        }

    async def _register(self, hosts: Sequence[str]) -> None:
        url = "http://127.0.0.1:1"
        commands = (RegisterNode(name=host, incarnation=1, http=url, slots=1) for host in hosts)
        await asyncio.gather(*map(self._propose, commands))

    async def _start(self, number: int, host: str) -> None:
        key = key_of(number, "logs")
        members = (Member(0, 0, host, 1),)
        formed = Generation(number=1, members=members, formed_at=time.time(), reason="placed")
        await self._propose(SubmitJob(job_id=key.job_id, run_id=key.run_id, spec=_SPEC))
        await self._propose(FormGeneration(job_id=key.job_id, generation=formed))
        await self._propose(MarkRunning(job_id=key.job_id, generation=1, total_steps=RECORDS))

    async def _run(self, number: int, host: str) -> None:
        await self._start(number, host)
        self._record(number)
        result = Result(state_digest="0" * 64, step=RECORDS, epoch=1, metrics={"loss": 0.1})
        status, job = JobStatus.COMPLETED, job_id(number)
        await self._propose(
            FinishRun(job_id=job, generation=1, status=status, reason="done", result=result)
        )

    def _record(self, number: int) -> None:
        self._node.history.append(key_of(number, "metrics"), 0, self._metrics)
        self._node.history.append(key_of(number, "logs"), 0, self._lines)

    async def _propose(self, command: AnyCommand) -> None:
        outcome = await self._node.proposer.propose(command, WAIT_S)
        if outcome.error:
            raise Broken(f"{type(command).__name__} was refused: {outcome.detail}")


if __name__ == "__main__":
    main(Orders)
