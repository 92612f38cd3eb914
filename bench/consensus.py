"""Benchmark of write throughput and latency on three nodes with fsync, compared with a three-member etcd.

Both parts run three processes on loopback and on the same disk, alternating with etcd in each round:

- ``http`` compares POST /api/jobs with etcd's PUT over its HTTP/JSON gateway, using the same driver. Both include HTTP,
  JSON, consensus and fsync. DistroML also validates the job and updates the state machine with its whole queue, and
  etcd adds a gRPC hop and its key-value store. A single client talks to the leader, and several are spread over all
  nodes.
- ``raft`` proposes inside the leader's process. It covers links, log, fsync, proposer and state machine, but not HTTP
  or jobs. etcd has no such entry point, so the baseline is again its gateway, which does include HTTP.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from pathlib import Path

import msgspec
from msgspec import Struct

from bench import etcd
from bench.http_load import Load, closed_loop, post
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.raft_trio import RaftTrio
from bench.table import Aim, Row, compare
from bench.writes import PEER, appends
from distroml.consensus.state import MAX_JOBS
from distroml.local_cluster import LocalCluster
from distroml.spec import JobSpec

CLIENTS = (1, 16, 256)
WARM_UP_S = 0.5
WARM_UP_JOBS = 2000
DISK_APPENDS = 200
SUBMIT_AIMS = {16: 0.5, 256: 0.5}
"""The target ratio to etcd's rate, by number of clients. A submit does far more work than a PUT."""
COMMIT_AIMS = {256: 1.0}
_SUBMIT = post("/api/jobs", msgspec.json.encode(JobSpec(name="bench-write")))

Loads = dict[int, Load]
"""The results of load tests, by number of clients."""


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    rounds: int
    seconds: float
    """The duration of each load test."""


FULL = Scale(rounds=5, seconds=3.0)
QUICK = Scale(rounds=1, seconds=0.5)


async def http(bench: Bench[Scale]) -> list[Row]:
    """Measure acknowledged writes over HTTP."""
    return await _compare(bench, "submits over HTTP", _our_http, SUBMIT_AIMS)


async def raft(bench: Bench[Scale]) -> list[Row]:
    """Measure commits of proposals made inside the leader's process."""
    return await _compare(bench, "commits in process", partial(_our_raft, bench.say), COMMIT_AIMS)


async def _compare(
    bench: Bench[Scale],
    what: str,
    ours: Callable[[Path, float], Awaitable[Loads]],
    aims: dict[int, float],
) -> list[Row]:
    scale, has_peer = bench.scale, etcd.installed()
    if not has_peer:
        bench.say(etcd.HOW_TO_GET)
    own: list[Loads] = []
    peer: list[Loads] = []
    disk: list[list[float]] = []
    for number in range(scale.rounds):
        bench.say(f"{what}: round {number + 1} of {scale.rounds}")
        directory = bench.directory / f"round-{number}"
        sides = [partial(_add, own, ours, directory / "ours")]
        if has_peer:
            sides.append(partial(_add, peer, _etcd, directory / "etcd"))
        for side in sides[number % len(sides) :] + sides[: number % len(sides)]:
            await side(scale.seconds)
        disk.append(appends(directory / "appends", DISK_APPENDS))
    return rows(what, own, peer, disk, aims)


async def _add(
    to: list[Loads],
    side: Callable[[Path, float], Awaitable[Loads]],
    directory: Path,
    seconds: float,
) -> None:
    to.append(await side(directory, seconds))


async def _our_http(directory: Path, seconds: float) -> Loads:
    async with LocalCluster(directory, nodes=3, slots=0) as cluster:
        leader = await cluster.leader()
        ports = {name: int(node.url.rpartition(":")[2]) for name, node in cluster.nodes.items()}
        first = [("127.0.0.1", ports.pop(leader))]
        endpoints = first + [("127.0.0.1", port) for port in ports.values()]
        warm = await closed_loop(
            endpoints, lambda: _SUBMIT, len(endpoints), WARM_UP_S, most=WARM_UP_JOBS
        )
        # A full queue rejects jobs, so each load test stops early once it has used its share of the capacity.
        room = MAX_JOBS - len(warm.latencies_s) - max(CLIENTS)
        loads: Loads = {}
        for clients in CLIENTS:
            at, most = first if clients == 1 else endpoints, room // (len(CLIENTS) - len(loads))
            loads[clients] = await closed_loop(at, lambda: _SUBMIT, clients, seconds, most)
            room -= len(loads[clients].latencies_s)
        return loads


async def _our_raft(say: Say, directory: Path, seconds: float) -> Loads:
    async with RaftTrio(directory) as trio:
        await trio.load(1, WARM_UP_S)
        loads = {clients: await trio.load(clients, seconds) for clients in CLIENTS}
        if trio.leaders_lost:
            say(f"leadership was lost {trio.leaders_lost} times; those loads were repeated")
        return loads


async def _etcd(directory: Path, seconds: float) -> Loads:
    async with etcd.EtcdCluster(directory) as cluster:
        first = [("127.0.0.1", cluster.ports[await cluster.leader()])]
        endpoints = cluster.endpoints()
        request = etcd.puts()
        await closed_loop(endpoints, request, len(endpoints), WARM_UP_S)
        return {
            clients: await closed_loop(
                first if clients == 1 else endpoints, request, clients, seconds
            )
            for clients in CLIENTS
        }


def rows(
    what: str, own: list[Loads], peer: list[Loads], disk: list[list[float]], aims: dict[int, float]
) -> list[Row]:
    """Return rows with the rate, p50 and p99 for each number of clients.

    Args:
        own, peer: the results of each round. Without etcd, ``peer`` is empty and the disk is the baseline for one
            client.
        disk: the duration of each append in each round, in seconds.
        aims: the target ratio of the rates, by number of clients.
    """
    table = []
    disk_ms = [Load(seconds, sum(seconds)).ms(0.5) for seconds in disk]
    name = "etcd, HTTP gateway" if peer else ""
    note = f"one {PEER} takes {sorted(disk_ms)[len(disk_ms) // 2]:.2f} ms here"
    if not peer:
        note = f"{etcd.HOW_TO_GET}; {note}"
    for clients in CLIENTS:
        who = "1 client" if clients == 1 else f"{clients} clients"
        at_one = clients == min(CLIENTS)
        table.append(
            compare(
                f"{what}, {who}",
                "1/s",
                "higher",
                ours=[loads[clients].rate for loads in own],
                peer_name=name,
                peer=[loads[clients].rate for loads in peer],
                aim=Aim("ratio", ">=", aims[clients]) if peer and clients in aims else None,
                note=note if at_one else "",
            )
        )
        for share in (0.5, 0.99):
            beside = [loads[clients].ms(share) for loads in peer]
            alone = not peer and at_one and share == 0.5
            table.append(
                compare(
                    f"{what}, {who}: p{share * 100:g}",
                    "ms",
                    "lower",
                    ours=[loads[clients].ms(share) for loads in own],
                    peer_name=PEER if alone else name,
                    peer=disk_ms if alone else beside,
                    aim=Aim("ratio", ">=", 1) if peer and at_one and share == 0.5 else None,
                )
            )
    return table


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {"http": http, "raft": raft}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
