"""The examples on real nodes, where the support is installed while the script imports its framework."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from distroml.local_cluster import LocalCluster
from tests.scripts.runs import PATIENCE_S, PATIENT, RANKS, Run
from tests.warm.client import warm

pytestmark = pytest.mark.frameworks

EXAMPLES = Path(__file__).parents[2] / "examples" / "frameworks"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["train_lightning.py", "train_accelerate.py"])
async def test_example_loses_a_rank_but_no_step(name: str, tmp_path: Path) -> None:
    (code := tmp_path / "code").mkdir()
    shutil.copy(EXAMPLES / name, code)
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=RANKS, slots=1, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        script = f"{name} --epochs 100000"
        run = await Run.submit(cluster, client, script, code, in_place=True, standby=False)

        async def until_step(step: int) -> int:
            def has_come(job: dict) -> bool:
                assert job["status"] != "FAILED", job["error"]
                return (job["step"] or 0) >= step

            ask = lambda: client.job(run.job_id)  # noqa: E731
            return (await cluster.until(ask, has_come, f"step {step}", timeout_s=PATIENCE_S))[
                "step"
            ]

        await until_step(20)
        await run.kill_a_rank()
        await run.until_printed("recovers in place, and repeats")
        await until_step(await until_step(0) + 20)
        (incident,) = (await client.incidents(run.job_id))["incidents"]
        assert incident["steps_lost"] == 0, await run.output()
        assert "rank 0" in incident["source"], await run.output()
