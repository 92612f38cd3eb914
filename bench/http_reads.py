"""Benchmark of GET requests per CPU second of a node, compared with a bare aiohttp route.

The servers are separate processes and take turns under the same load. All of the node's CPU time counts, including
consensus and reports. The bare route always returns 16 bytes, whatever the size of DistroML's response.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from urllib.parse import urlsplit

from msgspec import Struct

from bench.http_load import closed_loop, get
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.players import playing
from bench.processes import exact_cpu_s
from bench.running_jobs import running_jobs
from bench.table import Aim, Row, compare
from distroml.local_cluster import LocalCluster

CLIENTS = 32
AIM = Aim("ratio", ">=", 0.7)
_LIMITS_OUT_OF_REACH = ("--token-rate-limit", "1000000", "--address-rate-limit", "1000000")
"""Rate limits too high to trigger. The limiter still counts each request."""


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    runs: int
    seconds: float
    jobs: int
    running_jobs: int = 50


FULL = Scale(runs=21, seconds=0.4, jobs=1000)
QUICK = Scale(runs=7, seconds=0.25, jobs=300)


class Server(Struct, frozen=True):
    """An HTTP server process on loopback."""

    pid: int
    port: int

    async def rate(self, requests: Iterator[bytes], seconds: float) -> float:
        """Run a load test and return the responses per CPU second of the server."""
        before_s = exact_cpu_s(self.pid)
        load = await closed_loop([("127.0.0.1", self.port)], requests.__next__, CLIENTS, seconds)
        return len(load.latencies_s) / (exact_cpu_s(self.pid) - before_s)


class _Case(Struct, frozen=True):
    what: str
    paths: list[str]
    aim: Aim | None
    note: str


async def _measure(bench: Bench[Scale], *, auth: bool) -> list[Row]:
    arguments = _LIMITS_OUT_OF_REACH if auth else ()
    async with LocalCluster(
        bench.directory, nodes=1, slots=0, auth=auth, arguments=arguments
    ) as cluster:
        node = cluster.nodes["a"]
        token, jobs = await submit_jobs(cluster, bench.scale.jobs)
        return await _compare(
            bench,
            Server(node.pid or 0, urlsplit(node.url).port or 0),
            token,
            _Case("/health", ["/health"], AIM, "public: no token is checked" if auth else ""),
            _Case("a job", jobs[:1], AIM, "queued; its answer is kept while it does not change"),
            _Case(f"{len(jobs)} jobs in turn", jobs, AIM, "ended; their answers are kept too"),
        )


async def _measure_running(bench: Bench[Scale]) -> list[Row]:
    count = bench.scale.running_jobs
    async with running_jobs(bench.directory, count, *_LIMITS_OUT_OF_REACH) as node:
        paths = [f"/api/jobs/{job_id}" for job_id in node.job_ids]
        case = _Case(f"{count} running jobs in turn", paths, None, "coordinating them counts too")
        return await _compare(bench, Server(node.pid, node.port), node.token, case)


async def _compare(bench: Bench[Scale], ours: Server, token: str, *cases: _Case) -> list[Row]:
    how = "with a member's token" if token else "without accounts"
    rows = []
    async with playing("bare_http_process", (), bench.directory / "bare.log") as player:
        bare = Server(*await player.ask("serve"))
        for case in cases:
            name = f"GET {case.what} {how}"
            bench.say(name)
            requests = itertools.cycle([get(path, token) for path in case.paths])
            bare_requests = itertools.repeat(get("/health", token))
            own, other = [], []
            for _ in range(bench.scale.runs):
                own.append(await ours.rate(requests, bench.scale.seconds))
                other.append(await bare.rate(bare_requests, bench.scale.seconds))
            row = partial(compare, name, "1/cpu s", "higher", aim=case.aim, note=case.note)
            rows.append(row(ours=own, peer_name="bare aiohttp", peer=other))
    return rows


async def submit_jobs(cluster: LocalCluster, jobs: int) -> tuple[str, list[str]]:
    """Submit jobs. Return a read token for their project (empty without accounts) and their API paths.

    All jobs except the first are cancelled, since most jobs in a real cluster have finished.
    """
    async with cluster.client() as client:
        token = ""
        if cluster.token:
            token = (await client.create_token("reader", {"default": "read"}))["token"]
        job_ids = [(await client.submit({}))["job_id"]]
        while len(job_ids) < jobs:
            job_ids.append((await client.submit({}))["job_id"])
            await client.cancel(job_ids[-1])
        return token, [f"/api/jobs/{job_id}" for job_id in job_ids]


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {
    "open": partial(_measure, auth=False),
    "tokens": partial(_measure, auth=True),
    "running": _measure_running,
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "runs")
    return await run_parts(PARTS, only, scale, directory, say)
