"""The context of one fault injection, which resolves scheduled choices to actual nodes, processes and files."""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from typing import Any, TypeVar

from msgspec import Struct

from chaos.cluster import ChaosNode, Cluster
from chaos.network import Network
from chaos.processes import Process, Role
from chaos.schedule import Planned
from chaos.specs import RESULT
from distroml.errors import DistroMLError

T = TypeVar("T")
LEADER_TIMEOUT_S = 5.0
FIND_TIMEOUT_S = 5.0
POLL_S = 0.05

TakeBack = Callable[[], Coroutine[None, None, str | None]]
"""A callback that heals a fault and may return a note for the history."""


class Unfit(Exception):
    """The fault has no suitable target at the moment. The message says what is missing."""


class Inflicted(Struct, frozen=True, kw_only=True):
    """An injected fault: the nodes it hit, details for the history, and the callback that heals it."""

    nodes: tuple[str, ...]
    detail: dict[str, Any]
    take_back: TakeBack | None = None
    during: str = ""


class Strike:
    """The context passed to an injection function: the cluster, the planned fault and helpers that choose targets.

    Args:
        fault: number of the fault within the run.
    """

    def __init__(self, cluster: Cluster, planned: Planned, fault: int) -> None:
        self.cluster = cluster
        self.planned = planned
        self.fault = fault
        self.began_s = cluster.clock()
        """The time of the injection, which is later than planned if the fault waited for a condition."""
        self._rng = random.Random(planned.pick)

    def choice(self, name: str) -> Any:
        """Return the value that the schedule chose for a parameter."""
        return self.planned.choices[name]

    def strikes_now(self) -> None:
        """Record the current time as the time of the injection."""
        self.began_s = self.cluster.clock()

    @property
    def network(self) -> Network:
        """The cluster's network. Raises ``Unfit`` if there are no namespaces."""
        if self.cluster.network is None:
            raise Unfit(f"there are no network namespaces: {self.cluster.without}")
        return self.cluster.network

    def one_of(self, found: Sequence[T], what: str) -> T:
        """Pick one candidate with the fault's seeded generator. Raise ``Unfit`` if there is none."""
        return self.some_of(found, 1, what)[0]

    def some_of(self, found: Sequence[T], count: int, what: str) -> list[T]:
        """Pick up to ``count`` candidates. Raise ``Unfit`` if there is none."""
        if not found:
            raise Unfit(f"there is no {what} now")
        return self._rng.sample(list(found), min(count, len(found)))

    async def node(self, whom: str | None = None) -> ChaosNode:
        """Resolve "leader", "follower" or "any" to a running node. The default is the scheduled choice.

        Raises:
            Unfit: there is no such node.
        """
        whom = whom or self.choice("node")
        nodes = self.cluster.nodes
        up = [node for node in nodes.values() if node.running]
        if whom == "any":
            return self.one_of(up, "node that runs")
        leader = await self._leader()
        if whom == "leader":
            if leader is None or not nodes[leader].running:
                raise Unfit("there is no leader now")
            return nodes[leader]
        return self.one_of([n for n in up if n.name != leader], "node that runs and does not lead")

    async def _leader(self) -> str | None:
        deadline_s = time.monotonic() + LEADER_TIMEOUT_S
        while time.monotonic() < deadline_s:
            if leader := await self.cluster.leader():
                return leader
            await asyncio.sleep(POLL_S)
        return None

    async def processes(self, role: Role, count: int) -> list[Process]:
        """Pick up to ``count`` processes with this role on any node. Raise ``Unfit`` if none appears soon."""

        async def look() -> list[Process]:
            return self.cluster.processes(role)

        candidates = await self.soon(look)
        return self.some_of(sorted(candidates, key=lambda p: (p.node, p.pid)), count, role)

    async def soon(self, look: Callable[[], Awaitable[list[T]]]) -> list[T]:
        """Poll ``look`` until it returns a non-empty list or ``FIND_TIMEOUT_S`` passes, and return its last result."""
        deadline_s = time.monotonic() + FIND_TIMEOUT_S
        while True:
            candidates = await look()
            if candidates or time.monotonic() > deadline_s:
                return candidates
            await asyncio.sleep(POLL_S)

    async def active_jobs(self) -> list[dict[str, Any]]:
        """Return the unfinished jobs outside the pool with their workers, or an empty list if the request fails."""
        try:
            async with self.cluster.client(timeout_s=2.0) as client:
                jobs = (await client.jobs(limit=100))["jobs"]
                active = [
                    job for job in jobs if job["status"] not in _FINAL and job["name"] != RESULT
                ]
                return [dict(await client.job(job["job_id"])) for job in active]
        except (DistroMLError, OSError):
            return []


Inflict = Callable[[Strike], Coroutine[None, None, Inflicted]]
"""A function that injects a fault. Without a target it raises ``Unfit`` and leaves no lasting change."""

_FINAL = frozenset({"COMPLETED", "FAILED", "CANCELLED"})


def repeat(harm: Callable[[], object], pause_s: float) -> Callable[[], Awaitable[None]]:
    """Call ``harm`` repeatedly in a thread. Return a function that stops the loop and waits for the last call."""
    stopped = asyncio.Event()

    async def again() -> None:
        while not stopped.is_set():
            await asyncio.to_thread(harm)
            await asyncio.sleep(pause_s)

    task = asyncio.create_task(again(), name="repeat")

    async def stop() -> None:
        stopped.set()
        await task

    return stop


def told(processes: Sequence[Process]) -> list[str]:
    """Describe each process, such as ``worker 123 of b``."""
    return [f"{p.role} {p.pid} of {p.node}" for p in processes]


def nodes_of(processes: Sequence[Process]) -> tuple[str, ...]:
    return tuple(sorted({process.node for process in processes}))
