"""A GPU breaks under a job on real nodes. The driver notices nothing, so it is up to the probe."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from tests.integration.conftest import StartGpuCluster
from tests.integration.jobs import SLOW_NODES, long_spec, until_status, until_step
from tests.operations.procedures import Procedure

pytestmark = pytest.mark.slow

STEPS, BREAKS_AT = 12, 5
LIMIT_S = 180.0
SCRIPT = f"""
import os, sys, time
from pathlib import Path
import torch
import torch.distributed as dist

gate, saved = Path(os.environ["GATE"]), Path("saved.pt")
device = torch.device(torch.accelerator.current_accelerator().type, int(os.environ["LOCAL_RANK"]))
torch.accelerator.set_device_index(device)
dist.init_process_group("gloo")
step, total = torch.load(saved) if saved.exists() else (0, 0.0)
while step < {STEPS}:
    while step >= int(gate.read_text() or 0):
        print("at the gate", flush=True)
        time.sleep(0.2)
    own = torch.full((4,), float(step), device=device).sum().cpu()
    dist.all_reduce(own)
    step, total = step + 1, total + own.item()
    if dist.get_rank() == 0:
        torch.save((step, total), "saved.tmp")
        os.replace("saved.tmp", saved)
    dist.barrier()
print("total", total, flush=True)
dist.destroy_process_group()
"""
FALSE_ALARM = 'raise RuntimeError("CUDA error: unspecified launch failure")'


async def states(client: AsyncClient) -> list[str]:
    return [one["state"] for one in (await client.gpus())["gpus"]]


async def ended(cluster: LocalCluster, client: AsyncClient, job_id: str) -> dict[str, Any]:
    return await until_status(cluster, client, job_id, "COMPLETED", "FAILED", timeout_s=LIMIT_S)


async def script_spec(client: AsyncClient, directory: Path, text: str, workers: int) -> dict:
    (directory / "code").mkdir()
    (directory / "code/train.py").write_text(text)
    return {
        "script": "python train.py",
        "code": await client.upload_code(directory / "code"),
        "resources": {"workers": workers, "gpus_per_worker": 1},
        "env": {"GATE": str(directory / "gate")},
        "max_restarts": 0,
    }


async def test_an_adapter_keeps_its_bits_and_its_survivors(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    spec = long_spec(
        steps=STEPS,
        entrypoint="tests.integration.gated:Gated",
        resources={"workers": 2, "gpus_per_worker": 1},
        env={"GATE": str(gate)},
        hang_limit_s=600,
        max_restarts=0,
    )
    async with (
        start_gpu_cluster(3, arguments=SLOW_NODES) as (cluster, hosts),
        cluster.client() as client,
    ):
        gate.write_text(str(BREAKS_AT))
        job_id = (await client.submit(spec))["job_id"]
        survivor, _ = (await until_step(cluster, client, job_id, BREAKS_AT, LIMIT_S))["workers"]
        hosts["a"].break_gpu(1, silently=True)
        gate.write_text(str(BREAKS_AT + 2))
        job = await until_step(cluster, client, job_id, BREAKS_AT + 2, LIMIT_S)
        assert survivor["pid"] in {one["pid"] for one in job["workers"]}
        gate.write_text(str(STEPS + 1))
        job = await ended(cluster, client, job_id)
        calm = await ended(cluster, client, (await client.submit(spec))["job_id"])

        assert (job["status"], job["restarts"]) == ("COMPLETED", 0)
        assert job["result"]["state_digest"] == calm["result"]["state_digest"]
        (incident,) = (await client.incidents(job_id))["incidents"]
        assert incident["cause"]["kind"] == "gpu"
        assert "GPU 1 of node a is quarantined (it failed its probe" in incident["reason"]
        assert await states(client) == ["HEALTHY", "QUARANTINED", "HEALTHY"]


async def test_a_script_goes_on_with_another_gpu(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    gate = tmp_path / "gate"
    gate.write_text(str(BREAKS_AT))
    async with (
        start_gpu_cluster(3, arguments=SLOW_NODES) as (cluster, hosts),
        cluster.client() as client,
    ):
        job_id = (await client.submit(await script_spec(client, tmp_path, SCRIPT, 2)))["job_id"]
        await cluster.until(
            lambda: client.logs(job_id),
            lambda logs: "at the gate" in str(logs),
            "the script to reach its gate",
            timeout_s=LIMIT_S,
        )
        hosts["a"].break_gpu(1, silently=True)
        gate.write_text(str(STEPS))
        job = await ended(cluster, client, job_id)

        assert (job["status"], job["restarts"]) == ("COMPLETED", 0), job["reason"]
        assert f"total {8.0 * sum(range(STEPS))}" in str(await client.logs(job_id))
        assert await states(client) == ["HEALTHY", "QUARANTINED", "HEALTHY"]


async def test_a_false_alarm_is_cleared_although_the_leader_dies_while_it_probes(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    began = tmp_path / "began"
    # The first time, it lasts for as long as its node does.
    check = tmp_path / "check-gpu"
    check.write_text(
        f"#!/bin/sh\ntest -e {began} || {{ touch {began}; while echo; do sleep 0.1; done; }}"
    )
    check.chmod(0o755)
    async with start_gpu_cluster(1) as (cluster, _), cluster.client() as client:
        local = {"/usr/local/sbin/check-gpu": check}
        with Procedure("../distroml/node/README.md", "The probe", cluster, local) as page:
            await cluster.nodes["a"].stop()
            await page.start("a")
        spec = await script_spec(client, tmp_path, FALSE_ALARM, 1)
        job_id = (await client.submit(spec))["job_id"]
        await cluster.until(
            lambda: client.job(job_id),
            lambda job: job["status"] == "RECOVERING" and began.exists(),
            "the site's command to begin",
            timeout_s=LIMIT_S,
        )
        cluster.nodes["a"].kill()
        cluster.nodes["a"].start()
        await cluster.wait_ready()
        job = await ended(cluster, client, job_id)

        assert job["status"] == "FAILED"
        assert "it passed its probe; gpu_check_command passed" in job["reason"]
        assert await states(client) == ["HEALTHY"]
