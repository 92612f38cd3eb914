"""Workers that others start, as real processes at real nodes."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from distroml.local_cluster import LocalCluster, free_ports
from tests.integration import external_worker
from tests.integration.conftest import StartCluster

EXAMPLE = Path(__file__).parents[2] / "examples" / "external.py"
WAIT_S = 240.0

Python = Callable[..., subprocess.Popen[str]]

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.fixture
def python(tmp_path: Path) -> Iterator[Python]:
    """Starts a process of the group ``g``."""
    started: list[subprocess.Popen[str]] = []

    def start(urls: list[str], *arguments: object, **variables: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            [sys.executable, *map(str, arguments)],
            cwd=tmp_path,
            env={**os.environ, "DISTROML_URL": ",".join(urls), "DISTROML_GROUP": "g", **variables},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        started.append(process)
        return process

    yield start
    for process in started:
        with process:
            process.terminate()


async def output(process: subprocess.Popen[str], code: int = 0) -> str:
    printed, _ = await asyncio.to_thread(process.communicate, timeout=WAIT_S)
    assert process.returncode == code, printed
    return printed


async def until_group(cluster: LocalCluster, **expected: Any) -> None:
    async with cluster.client() as client:
        await cluster.until(
            lambda: client.worker_group("g"),
            lambda group: {name: group[name] for name in expected} == expected,
            f"the group to have {expected}",
            timeout_s=WAIT_S,
        )


async def test_a_group_outlives_the_leader_and_a_worker(
    start_cluster: StartCluster, python: Python
) -> None:
    async with start_cluster(nodes=3, slots=0) as cluster:

        def worker(rank: int, hold: str = "") -> subprocess.Popen[str]:
            urls = cluster.urls[rank:] + cluster.urls[:rank]
            return python(urls, external_worker.__file__, RANK=str(rank), WORLD_SIZE="3", HOLD=hold)

        waiting, busy, victim = worker(0), worker(1, hold="5"), worker(2, hold="3 5")
        await until_group(cluster, waiting_at="sum 3", missing=[2])
        cluster.nodes[await cluster.leader(WAIT_S)].kill()
        print(file=victim.stdin, flush=True)
        await until_group(cluster, waiting_at="sum 5", missing=[1, 2], generation=1, alive=3)

        victim.kill()
        # This takes a whole timeout under the new leader, which the worker with the blocked loop survives.
        await until_group(cluster, generation=2, alive=2, checkpoint_step=4)
        successor = worker(2)
        *survivors, resumed = await asyncio.gather(*map(output, (waiting, busy, successor)))

    total = external_worker.STEPS * sum(range(external_worker.SAMPLES))
    assert resumed.splitlines() == ["from 4", f"total {total}"]
    for printed in survivors:
        began, lost, *rest = printed.splitlines()
        assert (began, rest) == ("from 0", resumed.splitlines())
        assert "'worker-2' (rank 2) sent no heartbeat" in lost


async def test_the_example_resumes_under_torchrun(
    start_cluster: StartCluster, python: Python
) -> None:
    async with start_cluster(nodes=1, slots=0) as cluster:

        def torchrun(*arguments: str) -> subprocess.Popen[str]:
            options = (
                "--nproc-per-node=2",
                "--master-addr=127.0.0.1",
                f"--master-port={free_ports(1)[0]}",
            )
            return python(
                cluster.urls, "-m", "torch.distributed.run", *options, EXAMPLE, *arguments
            )

        await output(torchrun("--crash-in-epoch=3"), code=1)
        printed = await output(torchrun())
        assert printed.count("resumes after 3 epochs") == 2
        assert float(printed.rpartition("loss ")[2]) < 0.2
        await until_group(cluster, generation=2, checkpoint_step=6)
