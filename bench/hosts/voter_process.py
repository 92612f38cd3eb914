"""A voter of ``bench hosts``: a whole ``distroml-node``, whose coordinator's turns are timed."""

from __future__ import annotations

import asyncio
import gc
import secrets
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from bench.players import take_orders
from bench.processes import Broken, until
from distroml.common.host import open_files
from distroml.model import JobStatus, NodeStatus
from distroml.model.commands import AnyCommand, CancelJob, RegisterNode, RemoveJob, SubmitJob
from distroml.node.config.checked import load
from distroml.node.lifecycle import Node
from distroml.node.process import GC_OBJECTS
from distroml.spec import JobSpec

PROPOSE_TIMEOUT_S = 60.0
AT_ONCE = 250
WAIT_S = 120.0


class Orders:
    """The commands that the benchmark can send to a voter."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._turns_s: list[float] = []
        turn = node.coordinator._turn

        def timed_turn(now: Any) -> None:
            began_s = time.thread_time()
            turn(now)
            self._turns_s.append(time.thread_time() - began_s)

        node.coordinator._turn = timed_turn  # type: ignore[method-assign]

    async def leader(self) -> str | None:
        node = self._node
        await until(lambda: node.registration.done and bool(node.raft.leader), "a leader", WAIT_S)
        return node.raft.leader

    async def register(self, names: list[str], slots: int) -> None:
        """Register the simulated hosts in the log on their behalf."""
        url = "http://127.0.0.1:1"
        await self._propose(
            RegisterNode(name=name, incarnation=1, http=url, slots=slots) for name in names
        )

    async def submit(self, spec: dict[str, Any], count: int) -> list[str]:
        """Submit ``count`` jobs with this spec and return their ids."""
        parsed = msgspec.convert(spec, JobSpec)
        job_ids = [f"job-{secrets.token_hex(8)}" for _ in range(count)]
        await self._propose(
            SubmitJob(job_id=job_id, run_id=f"run{job_id[3:]}", spec=parsed) for job_id in job_ids
        )
        return job_ids

    async def cancel_queued(self) -> None:
        queued = self._node.replica.state.active_jobs()
        await self._propose(CancelJob(job_id=job.job_id, reason="enough") for job in queued)

    async def remove_ended(self) -> None:
        jobs = self._node.replica.state.jobs.values()
        await self._propose(RemoveJob(job_id=job.job_id) for job in jobs if job.terminal)

    async def until_running(self, job_ids: list[str], generation: int) -> None:
        def all_run() -> bool:
            jobs = map(self._node.replica.state.jobs.__getitem__, job_ids)
            return all(
                job.status is JobStatus.RUNNING and job.generation_number >= generation
                for job in jobs
            )

        await until(all_run, f"all ranks to train in generation {generation}", WAIT_S)

    async def until_settled(self) -> None:
        """Wait until every node is alive and has applied the whole log."""
        node = self._node

        def has_all(name: str) -> bool:
            report = node.observations.report(name)
            return report is not None and report.applied_index >= node.replica.state.index

        def is_settled() -> bool:
            nodes = node.replica.state.nodes.values()
            return all(
                member.status is NodeStatus.ALIVE and has_all(member.name) for member in nodes
            )

        await until(is_settled, "all hosts to follow the log", WAIT_S / 2)

    async def node_of(self, job_id: str, rank: int) -> str:
        generation = self._node.replica.state.jobs[job_id].generation
        assert generation is not None
        return generation.members[rank].node

    async def counts(self) -> dict[str, Any]:
        """Return the cumulative counters, and the CPU time of each coordinator turn since the last call."""
        node, turns_s, self._turns_s = self._node, self._turns_s, []
        counters = node.links.counters
        return {
            "wall_s": time.monotonic(),
            "cpu_s": time.process_time(),
            "size_bytes": counters.get("bytes_in", 0) + counters.get("bytes_out", 0),
            "term": node.raft.term,
            "entries": node.replica.state.index,
            "turns_s": turns_s,
        }

    async def _propose(self, commands: Iterable[AnyCommand]) -> None:
        pending = list(commands)
        for first in range(0, len(pending), AT_ONCE):
            batch = pending[first : first + AT_ONCE]
            proposing = (
                self._node.proposer.propose(command, PROPOSE_TIMEOUT_S) for command in batch
            )
            for outcome in await asyncio.gather(*proposing):
                if outcome.error:
                    raise Broken(outcome.detail)


async def _obey(argv: Sequence[str], orders_for: Callable[[Node], object]) -> None:
    node, stop = Node(load(argv, {}), 1), asyncio.Event()
    orders = orders_for(node)
    named = {name: getattr(orders, name) for name in vars(type(orders)) if name[0] != "_"}
    running = asyncio.create_task(node.run(stop))
    obeying = asyncio.create_task(take_orders(named))
    done, _ = await asyncio.wait({running, obeying}, return_when=asyncio.FIRST_COMPLETED)
    done.pop().result()


def main(orders_for: Callable[[Node], object]) -> None:
    """Run a node, and serve the public methods of ``orders_for(node)`` as commands."""
    open_files.raise_limit()
    gc.set_threshold(GC_OBJECTS)
    asyncio.run(_obey(sys.argv[1:], orders_for))


if __name__ == "__main__":
    main(Orders)
