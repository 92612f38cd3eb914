"""The Trainer script of the examples, on real nodes."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest

from distroml.local_cluster import LocalCluster
from tests.scripts.runs import PATIENCE_S, PATIENT, RANKS, Run
from tests.warm.client import warm

pytestmark = pytest.mark.frameworks

EXAMPLE = Path(__file__).parents[2] / "examples" / "frameworks" / "trainer.py"
STEPS = 110


@pytest.mark.slow
@pytest.mark.timeout(2 * PATIENCE_S)
async def test_trainer_example_loses_a_rank_but_no_step_or_survivor(tmp_path: Path) -> None:
    (code := tmp_path / "code").mkdir()
    shutil.copy(EXAMPLE, code)
    cluster = LocalCluster(tmp_path / "nodes", **warm(nodes=RANKS, slots=1, arguments=PATIENT))
    async with cluster, cluster.client() as client:
        script = f"{EXAMPLE.name} --steps {STEPS}"
        run = await Run.submit(cluster, client, script, code, in_place=True, standby=False)
        await run.until_printed("'loss'")
        await run.kill_a_rank()
        job = await client.wait(run.job_id, PATIENCE_S)
        output = await run.output()
        assert job["status"] == "COMPLETED", (job["error"], output)
        assert "does not recover in place" not in output
        (incident,) = (await client.incidents(run.job_id))["incidents"]
        assert incident["steps_lost"] == 0, incident
        assert incident["source"].endswith("(rank 0)"), incident
        saved = {f"out/checkpoint-{step}/trainer_state.json" for step in (100, STEPS)}
        await run.until_kept("final/model.safetensors", *saved)
