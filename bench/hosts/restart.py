"""Measures the restart of a node full of jobs and history, just before its next Raft snapshot is due."""

from __future__ import annotations

import asyncio
from pathlib import Path

from bench.hosts.scale import Scale
from bench.parts import Bench
from bench.players import playing
from bench.processes import Cost, start_cost
from bench.table import Aim, Row, compare
from distroml.consensus.replica import MAX_REPLAY_WORK
from distroml.local_cluster import free_ports
from distroml.node.config.settings import NodeSettings

ENTRIES_PER_JOB, CHANGES_PER_JOB = 4, 3
SHARE_REPLAYED = 0.96
"""The log length to replay, as a fraction of the interval between Raft snapshots."""
ROUNDS = 3
FILL_TIMEOUT_S, START_TIMEOUT_S = 600.0, 120.0
POLL_S = 0.05
"""The interval between readiness polls, each of which costs the node CPU time."""
EMPTY = "an empty node"


async def restart(bench: Bench[Scale]) -> list[Row]:
    jobs, (port,) = bench.scale.stored_jobs, free_ports(1)
    bench.say(f"restart: {jobs:,} jobs")
    replayed = await _fill(bench.directory / "full", port, jobs)
    costs: dict[str, list[Cost]] = {"full": [], "empty": []}
    for _ in range(1 if bench.scale.quick else ROUNDS):
        for name, results in costs.items():
            directory = bench.directory / name
            argv, log = (
                ["-m", "distroml.node", *_flags(directory, port)],
                directory.with_suffix(".log"),
            )
            results.append(
                await asyncio.to_thread(
                    start_cost, argv, port, "/ready", log, START_TIMEOUT_S, POLL_S
                )
            )
    return [
        compare(
            f"restart with {jobs:,} jobs and their history, until ready: {what}",
            "s",
            "lower",
            ours=[getattr(cost, field) for cost in costs["full"]],
            peer_name=EMPTY,
            peer=[getattr(cost, field) for cost in costs["empty"]],
            aim=Aim("ours", "<", 5),
            note=note,
        )
        for what, field, note in (
            ("CPU time", "cpu_s", f"{replayed:,} entries of the log follow the snapshot"),
            ("wall time", "wall_s", ""),
        )
    ]


async def _fill(directory: Path, port: int, jobs: int) -> int:
    """Fill a data directory with jobs, and return the number of log entries that a restart must replay."""
    by_count = NodeSettings().snapshot_entries / ENTRIES_PER_JOB
    by_work = MAX_REPLAY_WORK / jobs / CHANGES_PER_JOB
    late = min(jobs // 2, round(SHARE_REPLAYED * min(by_count, by_work)))
    log = directory.with_suffix(".log")
    async with playing("hosts.keeper_process", _flags(directory, port), log) as node:
        await node.ask("ready", START_TIMEOUT_S)
        await node.ask("run_jobs", FILL_TIMEOUT_S, first=0, end=1)
        await node.ask("copy_first_job", FILL_TIMEOUT_S, first=1, end=jobs - late)
        await node.ask("run_jobs", FILL_TIMEOUT_S, first=jobs - late, end=jobs)
        return int((await node.ask("counts"))["replayed"])


def _flags(directory: Path, port: int) -> list[str]:
    return [
        "--name",
        "a",
        "--slots",
        "0",
        "--http",
        f"127.0.0.1:{port}",
        "--data-dir",
        str(directory),
    ]
