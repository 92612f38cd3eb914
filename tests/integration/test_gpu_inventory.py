"""Real nodes find their GPUs, and an operator sees and drains them with the command line."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from distroml.local_cluster import LocalCluster
from tests.integration.conftest import StartGpuCluster
from tests.operations.procedures import Procedure
from tests.standin import Host

pytestmark = pytest.mark.slow


async def cli(cluster: LocalCluster, *arguments: str) -> str:
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "distroml.cli.main", *arguments),
        stdout=asyncio.subprocess.PIPE,
        env=os.environ | cluster.client_environ | {"COLUMNS": "300"},
    )
    output, _ = await asyncio.wait_for(process.communicate(), 60)
    assert process.returncode == 0
    return output.decode()


async def test_a_drained_gpu_stays_so_while_it_is_away_and_the_driver_is_sick(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    async with start_gpu_cluster(2, 0) as (cluster, hosts), cluster.client("b") as client:
        host, own = hosts["a"], cluster.nodes["a"]

        async def restart() -> None:
            await own.stop()
            own.start()
            await cluster.wait_ready()

        async def shown(field: str, values: list[object]) -> None:
            await cluster.until(
                client.gpus,
                lambda page: [one[field] for one in page["gpus"]] == values,
                f"{field}: {values}",
            )

        await shown("utilization_percent", [50, 50])
        assert [node["gpus"] for node in (await client.nodes())["nodes"]] == [2, 0]
        with Procedure("cluster/operate.md", "GPUs of a cluster", cluster) as page:
            assert (await page.run(COLUMNS="300")).count("HEALTHY") == 2
        local = {"GPU-9e44a0f2": host.uuids[1][:12]}
        page = Procedure("cluster/operate.md", "Taking one out of use", cluster, local)
        table = await page.run("distroml drain", COLUMNS="300")
        assert all(
            part in table for part in ("DRAINED", "drained by request: fan", "1.0 GiB of 16")
        )

        host.lose_gpu(1)
        await restart()
        await shown("missing", [False, True])
        host.repair_gpu(1)
        await shown("missing", [False, False])
        await shown("usable", [True, False])

        host.break_driver()
        await cluster.until(client.gpus, lambda page: page["nodes"][0]["problem"], "the failure")
        report = await cli(cluster, "doctor")
        assert "version mismatch" in report
        assert f"undrain a --gpu {host.uuids[1]}" in report
        with page:
            await page.run("distroml undrain")
        await shown("usable", [True, True])


async def test_a_torch_without_cuda_is_named_at_the_start(start_cluster, tmp_path: Path) -> None:
    """The node has ``nvidia-smi``, and no plugin that gives torch a device."""
    environ = {"PATH": Host(tmp_path / "host", 1, driver="570.86.15", cuda="12.8").path}
    async with start_cluster(nodes=1, environ=environ) as cluster, cluster.client() as client:
        page = await cluster.until(
            client.gpus, lambda page: page["nodes"] and page["nodes"][0]["misfit"], "its report"
        )
        assert "/whl/cu126" in page["nodes"][0]["misfit"]
        assert "/whl/cu126" in cluster.nodes["a"].log_tail()
