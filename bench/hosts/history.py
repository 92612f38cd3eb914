"""Measures the cost of history replication for a voter, under load and at rest, and of a query at a learner."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from contextlib import AsyncExitStack
from pathlib import Path

from bench.hosts.records import job_id
from bench.hosts.scale import Scale
from bench.parts import Bench
from bench.players import Player, playing
from bench.processes import Broken
from bench.table import Aim, Row, alone, compare
from distroml.client import AsyncClient
from distroml.local_cluster import free_ports
from distroml.runtime.history.replication.handover import ANNOUNCE_EVERY_S

STEPS_PER_S = 10
ORDER_TIMEOUT_S = 180.0
QUERIES = 100
LEARNER = "learner"

Spent = dict[str, float]


async def history(bench: Bench[Scale]) -> list[Row]:
    rows: list[Row] = []
    for hosts in bench.scale.writing_hosts:
        bench.say(f"history: {hosts:,} hosts")
        directory = bench.directory / str(hosts)
        directory.mkdir()
        async with AsyncExitStack() as stack:
            rows += await _measure(stack, directory, bench.scale, hosts)
    return rows


async def _measure(stack: AsyncExitStack, directory: Path, scale: Scale, hosts: int) -> list[Row]:
    names = [chr(ord("a") + number) for number in range(scale.voters)]
    free = iter(free_ports(2 * len(names) + 2 + hosts))
    peers = {name: f"127.0.0.1:{next(free)}" for name in names}
    listed = ",".join(f"{name}={at}" for name, at in peers.items())
    roles = {name: ["--peers", listed] for name in names}
    roles[LEARNER] = ["--join", listed, "--listen", f"127.0.0.1:{next(free)}"]
    http = {name: f"127.0.0.1:{next(free)}" for name in roles}
    nodes: dict[str, Player] = {}
    for name, role in roles.items():
        flags = ["--name", name, "--slots", "0", "--data-dir", str(directory / name), *role]
        node = playing(
            "hosts.keeper_process", [*flags, "--http", http[name]], directory / f"{name}.log"
        )
        nodes[name] = await stack.enter_async_context(node)
    for player in nodes.values():
        await player.ask("ready", ORDER_TIMEOUT_S)
    voters, ports = [nodes[name] for name in names], {f"host-{n}": p for n, p in enumerate(free)}
    await voters[0].ask("start_jobs", ORDER_TIMEOUT_S, hosts=list(ports))
    writers = await stack.enter_async_context(
        playing("hosts.writers_process", [], directory / "writers.log")
    )
    await writers.ask(
        "connect", ORDER_TIMEOUT_S, directory=str(directory), voters=peers, ports=ports
    )
    seconds = round(scale.window_s)

    async def write() -> None:
        await writers.ask("write", ORDER_TIMEOUT_S, seconds=seconds, steps_per_s=STEPS_PER_S)
        for voter in voters:
            records = 2 * seconds * STEPS_PER_S
            await voter.ask("until_stored", ORDER_TIMEOUT_S, jobs=hosts, records=records)

    idle = await _spent(voters, asyncio.sleep(scale.window_s / 2))
    busy = await _spent(voters, write())
    await asyncio.sleep(2 * ANNOUNCE_EVERY_S)
    rest = await _spent(voters, asyncio.sleep(scale.window_s / 2))
    at_voter, at_learner = [
        await _spent(list(nodes.values()), _plot(f"http://{http[name]}", hosts, seconds))
        for name in (names[0], LEARNER)
    ]
    size_bytes = await writers.ask("stored_bytes")
    stored_bytes = sum([(await keeper.ask("counts"))["stored_bytes"] for keeper in nodes.values()])
    what = f"history of {hosts:,} hosts"
    return [
        alone(f"{what}: copies", [1 + stored_bytes / size_bytes], unit="", aim=Aim("ours", "<", len(voters) + 1.5)),
        alone(f"{what}: through a voter, over its size", [max(usage["size_bytes"] for usage in busy) / size_bytes], unit=""),
        alone(f"{what}: through a voter at rest", [_most_per_s(rest, "size_bytes") / 1000], unit="kB/s", aim=Aim("ours", "<", 20)),
        compare(
            f"{what}: a voter while each records {STEPS_PER_S} steps a second", "cores", "lower",
            ours=[_most_per_s(busy, "cpu_s")], peer_name="before they record", peer=[_most_per_s(idle, "cpu_s")],
        ),
        compare(
            f"{what}: a plot at a learner, CPU time of all nodes", "ms", "lower",
            ours=[_ms_per_query(at_learner)], peer_name="at a voter", peer=[_ms_per_query(at_voter)],
        ),
    ]  # fmt: skip


async def _plot(url: str, jobs: int, seconds: int) -> None:
    async with AsyncClient([url]) as client:
        for number in range(QUERIES):
            response = await client.metrics(job_id(number % jobs), name="loss")
            if len(response["series"][0]["steps"]) != seconds * STEPS_PER_S:
                raise Broken(f"{url} lacks steps of {job_id(number % jobs)}")


async def _spent(nodes: Sequence[Player], work: Awaitable[object]) -> list[Spent]:
    before = [await node.ask("counts") for node in nodes]
    await work
    after = [await node.ask("counts") for node in nodes]
    return [{name: b[name] - a[name] for name in a} for a, b in zip(before, after, strict=True)]


def _most_per_s(spent: Sequence[Spent], name: str) -> float:
    return max(usage[name] / usage["wall_s"] for usage in spent)


def _ms_per_query(spent: Sequence[Spent]) -> float:
    return 1000 * sum(usage["cpu_s"] for usage in spent) / QUERIES
