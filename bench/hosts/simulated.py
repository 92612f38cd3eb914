"""A cluster of real voters and simulated learners on loopback, with measurements of the leader's resource use."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec import Struct

from bench.players import Player, playing
from distroml.local_cluster import free_ports

SLOTS = 8
CHOSEN = "chosen=yes"
AGENTS_PER_PROCESS = 250
ORDER_TIMEOUT_S = 300.0


class Spent(Struct, frozen=True, kw_only=True):
    """The resources that the leader used during an interval."""

    wall_s: float
    cpu_s: float
    size_bytes: int
    """The bytes sent and received over the leader's peer links."""
    term: int
    """The increase of the Raft term, which is the number of elections."""
    entries: int
    turns_s: list[float]
    """CPU time of each turn of the coordinator."""


class Simulated(Struct, frozen=True):
    voters: dict[str, Player]
    crowd: list[Player]
    """The processes that simulate the learners."""
    http_ports: dict[str, int]

    async def leader(self) -> str:
        name: str = await next(iter(self.voters.values())).ask("leader", ORDER_TIMEOUT_S)
        return name

    async def ask(self, order: str, **arguments: Any) -> Any:
        """Send a command to the current leader and return its result."""
        return await self.voters[await self.leader()].ask(order, ORDER_TIMEOUT_S, **arguments)

    async def lose(self, node: str) -> None:
        await asyncio.gather(*(player.ask("lose", name=node) for player in self.crowd))

    async def spent_on(self, work: Awaitable[object]) -> Spent:
        leader = self.voters[await self.leader()]
        before = await leader.ask("counts")
        await work
        after = await leader.ask("counts")
        totals = {name: after[name] - before[name] for name in after.keys() - {"turns_s"}}
        return Spent(**totals, turns_s=after["turns_s"])


@asynccontextmanager
async def simulated(
    directory: Path, *, voters: int, hosts: int, chosen: int = 0
) -> AsyncIterator[Simulated]:
    """Run a cluster with default settings, and yield it once all hosts are registered, connected and idle.

    The first ``chosen`` hosts match the selector ``CHOSEN``.
    """
    names = [chr(ord("a") + number) for number in range(voters)]
    free = iter(free_ports(2 * voters))
    peers = {name: f"127.0.0.1:{next(free)}" for name in names}
    cluster = Simulated({}, [], {name: next(free) for name in names})
    learners = [f"host-{number:04}" for number in range(hosts)]
    labels = {name: {"chosen": "yes"} for name in learners[:chosen]}
    async with AsyncExitStack() as stack:
        for name in names:
            flags = ["--name", name, "--slots", "0", "--data-dir", str(directory / name)]
            flags += ["--peers", ",".join(f"{peer}={at}" for peer, at in peers.items())]
            flags += ["--http", f"127.0.0.1:{cluster.http_ports[name]}"]
            voter = playing("hosts.voter_process", flags, directory / f"{name}.log")
            cluster.voters[name] = await stack.enter_async_context(voter)
        await cluster.leader()
        for first in range(0, hosts, AGENTS_PER_PROCESS):
            agents = playing("hosts.agents_process", [], directory / f"agents-{first}.log")
            cluster.crowd.append(await stack.enter_async_context(agents))
            batch = learners[first : first + AGENTS_PER_PROCESS]
            await cluster.crowd[-1].ask(
                "connect", ORDER_TIMEOUT_S, voters=peers, names=batch, slots=SLOTS, labels=labels
            )
            await cluster.ask("register", names=batch, slots=SLOTS)
        await cluster.ask("until_settled")
        yield cluster
