"""A real node with accounts and many running jobs, whose agents are simulated."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec import Struct

from bench.control_plane import SLOTS, START_TIMEOUT_S
from bench.players import Player, playing
from bench.processes import within
from distroml.client import AsyncClient
from distroml.local_cluster import free_ports
from distroml.security import tokens

WORKERS = 4
"""The number of workers per job."""
POLL_S = 0.1


class RunningJobs(Struct, frozen=True):
    """The connection details of the node and the ids of its running jobs."""

    pid: int
    port: int
    token: str
    """A token with read access to the jobs' project."""
    job_ids: list[str]


@asynccontextmanager
async def running_jobs(directory: Path, count: int, *flags: str) -> AsyncIterator[RunningJobs]:
    """Run a node with ``count`` simulated jobs. Each worker reports five steps a second, but no metrics."""
    agents = [f"agent-{number:03}" for number in range(-(-count * WORKERS // SLOTS))]
    peer_port, port = free_ports(2)
    admin, token_file = tokens.new_token(), directory / "admin-token"
    token_file.touch(0o600)
    token_file.write_text(admin)
    flags += ("--name", "a", "--peers", f"a=127.0.0.1:{peer_port}", "--slots", "0")
    flags += ("--http", f"127.0.0.1:{port}", "--admin-token-file", str(token_file))
    flags += ("--data-dir", str(directory / "a"), "--node-timeout-ms", "30000")
    async with (
        playing("leader_process", flags, directory / "leader.log") as leader,
        playing("agents_process", (), directory / "agents.log") as crowd,
        AsyncClient([f"http://127.0.0.1:{port}"], token=admin) as client,
    ):
        pid = await leader.ask("ready", START_TIMEOUT_S)
        await crowd.ask(
            "connect", START_TIMEOUT_S, leader=f"127.0.0.1:{peer_port}", names=agents, slots=SLOTS
        )
        await leader.ask("register", START_TIMEOUT_S, agents=agents, slots=SLOTS)
        spec = {"resources": {"workers": WORKERS}, "checkpointing": {"enabled": False}}
        job_ids = [(await client.submit(spec))["job_id"] for _ in range(count)]
        await _start_all(client, crowd, count)
        reader = await client.create_token("reader", {"default": "read"})
        yield RunningJobs(pid, port, reader["token"], job_ids)


async def _start_all(client: AsyncClient, crowd: Player, count: int) -> None:
    async with within(START_TIMEOUT_S, "all jobs to run"):
        while len((await client.jobs(status="RUNNING", limit=count))["jobs"]) < count:
            for job in (await client.jobs(status="STARTING", limit=count))["jobs"]:
                ranks: dict[str, list[int]] = {}
                for worker in job["workers"]:
                    ranks.setdefault(worker["node"], []).append(worker["rank"])
                ids: dict[str, Any] = {key: job[key] for key in ("job_id", "run_id", "generation")}
                await crowd.ask("train", ranks=ranks, **ids)
            await asyncio.sleep(POLL_S)
