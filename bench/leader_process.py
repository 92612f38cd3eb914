"""A real single-voter ``distroml-node``, instrumented to measure the cost of heartbeats.

HTTP, Raft with learners, the coordinator and history all run as in production. ``_take_report`` and the coordinator's
turn are timed, and a probe records the event loop's lag.
"""

from __future__ import annotations

import array
import asyncio
import os
import sys
import time
from base64 import b64encode
from collections.abc import Sequence
from typing import Any

import msgspec

from bench.players import take_orders
from bench.processes import until
from distroml.consensus.state import encode_state
from distroml.model import Job, JobStatus
from distroml.model.commands import RegisterNode, SubmitJob
from distroml.model.reports import NodeReport
from distroml.node.config.checked import load
from distroml.node.lifecycle import Node
from distroml.spec import Checkpointing, JobSpec, Resources

PROBE_S = 0.005
"""The interval between probes of the event loop's lag."""
PROPOSE_TIMEOUT_S = 20.0
JOB = "bench-control-plane"


class Window:
    """The timings collected during one measurement window."""

    def __init__(self) -> None:
        self.began_s = time.monotonic()
        self.cpu_began_s = time.process_time()
        self.handling_s = array.array("d")
        """The wall time of the node's handler for each report."""
        self.handling_cpu_s = array.array("d")
        """The handler's CPU time for each report, which other load on the machine does not inflate."""
        self.delay_s = array.array("d")
        """The time from each report's timestamp to the end of its handler."""
        self.turns_s = array.array("d")
        """The wall time of each coordinator turn."""
        self.turns_cpu_s = array.array("d")
        self.barrier_cpu_s = array.array("d")
        """The CPU time for each barrier frame, including the responses."""
        self.late_s = array.array("d")
        """The event loop's lag at each probe."""


class MeasuredNode(Node):
    """A node that times its report handling, barrier frames and coordinator turns."""

    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.window = Window()
        turn = self.coordinator._turn

        def timed_turn(now: Any) -> None:
            began_s, cpu_began_s = time.perf_counter(), time.thread_time()
            turn(now)
            self.window.turns_cpu_s.append(time.thread_time() - cpu_began_s)
            self.window.turns_s.append(time.perf_counter() - began_s)

        self.coordinator._turn = timed_turn  # type: ignore[method-assign]
        take_frame = self.barriers.on_frame

        def timed_frame(peer: str, body: bytes) -> None:
            cpu_began_s = time.thread_time()
            take_frame(peer, body)
            self.window.barrier_cpu_s.append(time.thread_time() - cpu_began_s)

        self.barriers.on_frame = timed_frame  # type: ignore[method-assign]
        self.last_body = b""

    def _take_report(self, peer: str, body: bytes) -> None:
        began_s, cpu_began_s = time.perf_counter(), time.thread_time()
        super()._take_report(peer, body)
        self.window.handling_cpu_s.append(time.thread_time() - cpu_began_s)
        self.window.handling_s.append(time.perf_counter() - began_s)
        self.last_body = body
        report = self.observations.report(peer)
        if report is not None:
            self.window.delay_s.append(time.time() - report.at)

    async def probe(self) -> None:
        """Record the event loop's lag until cancelled."""
        while True:
            due_s = time.monotonic() + PROBE_S
            await asyncio.sleep(PROBE_S)
            self.window.late_s.append(time.monotonic() - due_s)


class Orders:
    """The commands that the benchmark can send to the leader."""

    def __init__(self, node: MeasuredNode) -> None:
        self._node = node

    async def ready(self) -> int:
        """Wait until the node is the leader and registered, and return its pid."""
        node = self._node
        await until(
            lambda: node.raft.is_leader and node.registration.done, "the leader to be ready"
        )
        return os.getpid()

    async def register(self, agents: list[str], slots: int) -> None:
        """Register the simulated hosts in the log on their behalf."""
        for name in agents:
            command = RegisterNode(name=name, incarnation=1, http="http://127.0.0.1:1", slots=slots)
            await self._node.proposer.propose(command, PROPOSE_TIMEOUT_S)

    async def submit(self, workers: int) -> dict[str, Any]:
        """Submit a job with ``workers`` ranks and wait until it is placed.

        Return its ids, the ranks of each agent, and the base64-encoded cluster state.
        """
        spec = JobSpec(
            name=JOB,
            resources=Resources(workers=workers),
            checkpointing=Checkpointing(enabled=False),
        )
        run_id = f"run-{JOB}"
        await self._node.proposer.propose(
            SubmitJob(job_id=JOB, run_id=run_id, spec=spec), PROPOSE_TIMEOUT_S
        )
        await until(lambda: self._job().generation is not None, "the coordinator to place the job")
        generation = self._job().generation
        assert generation is not None
        ranks: dict[str, list[int]] = {}
        for member in generation.members:
            ranks.setdefault(member.node, []).append(member.rank)
        return {
            "job_id": JOB,
            "run_id": run_id,
            "generation": generation.number,
            "ranks": ranks,
            "state": b64encode(encode_state(self._node.replica.state)).decode(),
        }

    async def until_running(self) -> None:
        """Wait until the coordinator has marked the job as running."""
        await until(lambda: self._job().status is JobStatus.RUNNING, "all ranks to train")

    def _job(self) -> Job:
        return self._node.replica.state.jobs[JOB]

    async def forget(self) -> None:
        """Start a new measurement window."""
        self._node.window = Window()

    async def decode_alone(self, times: int) -> list[float]:
        """Decode the last report ``times`` times in isolation, and return the seconds that each took."""
        decoder, body = msgspec.msgpack.Decoder(NodeReport), self._node.last_body
        taken_s = []
        for _ in range(times):
            began_s = time.perf_counter()
            decoder.decode(body)
            taken_s.append(time.perf_counter() - began_s)
        return taken_s

    async def read(self) -> dict[str, Any]:
        """Return the measurements of the current window."""
        node, window = self._node, self._node.window
        job = node.replica.state.jobs.get(JOB)
        return {
            "wall_s": time.monotonic() - window.began_s,
            "cpu_s": time.process_time() - window.cpu_began_s,
            "handling_s": list(window.handling_s),
            "handling_cpu_s": list(window.handling_cpu_s),
            "turns_cpu_s": list(window.turns_cpu_s),
            "delay_s": list(window.delay_s),
            "turns_s": list(window.turns_s),
            "barrier_cpu_s": list(window.barrier_cpu_s),
            "late_s": list(window.late_s),
            "job": "" if job is None else f"{job.status} in generation {job.generation_number}",
            "barriers": node.barriers.counters,
            "links": node.links.counters,
        }


async def _main(argv: Sequence[str]) -> None:
    config = load(argv, {})
    node = MeasuredNode(config, 1)
    stop = asyncio.Event()
    running = asyncio.create_task(node.run(stop))
    probing = asyncio.create_task(node.probe())
    orders = Orders(node)
    named = ("ready", "register", "submit", "until_running", "forget", "decode_alone", "read")
    obeying = asyncio.create_task(take_orders({name: getattr(orders, name) for name in named}))
    await asyncio.wait({running, obeying}, return_when=asyncio.FIRST_COMPLETED)
    stop.set()
    probing.cancel()
    await running


if __name__ == "__main__":
    asyncio.run(_main(sys.argv[1:]))
