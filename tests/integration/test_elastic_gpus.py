"""``distroml.elastic`` on real nodes whose GPUs are stand-ins."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path

import pytest

from tests.integration.conftest import StartGpuCluster
from tests.integration.jobs import SLOW_NODES, until_status
from tests.runtime.script.inside.elastic.ranks import Ranks
from tests.runtime.script.inside.elastic.test_devices import IRREGULAR

pytestmark = pytest.mark.slow

TIMEOUT_S = 240
SCRIPT = """
import os
from tests.runtime.script.inside.elastic.device_scripts import irregular
os.chdir({traps!r})
digest = irregular()
import torch
print("digest", digest, torch.accelerator.max_memory_allocated() > 0)
"""


@pytest.mark.timeout(2 * TIMEOUT_S)
async def test_a_killed_rank_costs_no_step_and_no_bit(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    for name in ("code", "traps", "cpu"):
        (tmp_path / name).mkdir()
    (tmp_path / "code/train.py").write_text(SCRIPT.format(traps=str(tmp_path / "traps")))
    (tmp_path / "traps/trap 0 within 3").touch()
    with closing(Ranks(tmp_path / "cpu", 2, IRREGULAR)) as on_cpu:
        expected, _ = await asyncio.to_thread(on_cpu.finish)
    async with (
        start_gpu_cluster(2, arguments=SLOW_NODES) as (cluster, _),
        cluster.client() as client,
    ):
        spec = {
            "script": "python train.py",
            "resources": {"workers": 2, "gpus_per_worker": 1},
            "standby": False,
            "code": await client.upload_code(tmp_path / "code"),
        }
        job_id = (await client.submit(spec))["job_id"]
        await until_status(cluster, client, job_id, "COMPLETED", timeout_s=TIMEOUT_S)

        async def lines() -> str:
            return "\n".join(one["line"] for one in (await client.logs(job_id))["lines"])

        said = await cluster.until(lines, lambda said: "digest" in said, "the last line")
        assert f"digest {expected} True" in said
        assert "rank 0 resumes after step 3, from rank 1" in said
