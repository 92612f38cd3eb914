"""Benchmark of three voters on high-latency links, with the settings that the manual recommends for each latency.

Writes are measured in round trips: Raft needs one at the leader, and two at a follower that forwards the write. The
delay of the response to the client is subtracted. The leader is either killed, which closes its connections, or
partitioned, which only a timeout reveals. The nodes run in network namespaces, which requires root.
"""

from __future__ import annotations

import asyncio
import random
import time
from functools import partial
from pathlib import Path

from msgspec import Struct

from bench.distant_cluster import DISTANCE, distant_cluster, manual_flags
from bench.failover import KILL_SPREAD_S, NEXT_WRITE_TIMEOUT_S, RETURN_TIMEOUT_S, Writes
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.processes import Broken, within
from bench.table import Aim, Row, alone
from chaos.network import Impairment, Network, missing_for_namespaces
from distroml.local_cluster import LocalCluster

OPTIONS = frozenset({"rounds"})
CUT = DISTANCE + 1


class Scale(Struct, frozen=True, kw_only=True):
    """The number of measurements at each distance."""

    writes: int
    losses: int
    """The number of leader failures of each type."""


FULL = Scale(writes=20, losses=5)
QUICK = Scale(writes=3, losses=1)


async def at_distance(one_way_ms: int, bench: Bench[Scale]) -> list[Row]:
    """Measure writes and failovers at the given one-way delay."""
    if missing := missing_for_namespaces():
        raise Broken(missing)
    one_way_s, apart = one_way_ms / 1000, f"{one_way_ms} ms one way"
    flags, rows = manual_flags()[one_way_ms], []
    async with distant_cluster(bench.directory, one_way_ms, flags) as (cluster, network):
        leader = await cluster.leader(RETURN_TIMEOUT_S)
        follower = next(name for name in cluster.nodes if name != leader)
        for role, name, least in (("the leader", leader, 1), ("a follower", follower, 2)):
            bench.say(f"{apart}: writes at {role}")
            times = await _writes(cluster, name, bench.scale.writes)
            ratios = [(took_s - one_way_s) / (2 * one_way_s) for took_s in times]
            aim = Aim("ours", "<=", least + 0.25)
            rows.append(alone(f"{apart}: a write at {role}", ratios, unit="round trips", aim=aim))
        for how, cut in (("killed", False), ("cut off", True)):
            bench.say(f"{apart}: the leader is {how}")
            losses = range(bench.scale.losses)
            times = [await _lose_leader(cluster, network, cut=cut) - one_way_s for _ in losses]
            note = f"the slowest took {max(times):.2f} s"
            rows.append(alone(f"{apart}: leader {how}, to the next write", times, note=note))
    return rows


async def _writes(cluster: LocalCluster, name: str, count: int) -> list[float]:
    times = []
    async with cluster.client(name) as client:
        await client.ready()  # connects
        for _ in range(count):
            began = time.monotonic()
            if not await Writes().write(client):
                raise Broken(f"node {name} did not acknowledge a write")
            times.append(time.monotonic() - began)
    return times


async def _lose_leader(cluster: LocalCluster, network: Network, *, cut: bool) -> float:
    """Kill or partition the leader, and return the seconds until another voter acknowledges a write.

    The old leader has rejoined by the time this returns.
    """
    name = await cluster.leader(RETURN_TIMEOUT_S)
    other = random.choice([voter for voter in cluster.nodes if voter != name])
    async with cluster.client(other) as client:
        await client.ready()
        await asyncio.sleep(random.uniform(0, KILL_SPREAD_S))
        if cut:
            await network.impair(CUT, [Impairment(node=name, inbound=True, outbound=True)])
        else:
            cluster.nodes[name].kill()
        lost_at = time.monotonic()
        async with within(NEXT_WRITE_TIMEOUT_S, f"a write after the loss of {name}"):
            while not await Writes().write(client):
                pass  # the client has waited already
        took_s = time.monotonic() - lost_at
    if cut:
        await network.repair(CUT)
    else:
        cluster.nodes[name].start()
    await cluster.wait_ready(name, timeout_s=RETURN_TIMEOUT_S)
    async with cluster.client(name) as client, within(RETURN_TIMEOUT_S, f"{name} to catch up"):
        while not await Writes().write(client):
            pass
    return took_s


PARTS: dict[str, Part[Scale]] = {f"{ms}ms": partial(at_distance, ms) for ms in manual_flags()}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "losses")
    return await run_parts(PARTS, only, scale, directory, say)
