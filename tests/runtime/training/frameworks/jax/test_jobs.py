"""JAX jobs on a real node, from submit to export, against Flax's own loops. One is the example, and one loses a worker."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import pytest

from distroml.cli.main import run
from distroml.local_cluster import LocalCluster
from tests.cli.conftest import program
from tests.integration.jobs import SLOW_NODES
from tests.runtime.training.frameworks.dying import MARKER
from tests.runtime.training.frameworks.extras import TIMEOUT_S, with_extras
from tests.runtime.training.frameworks.preloaded import run_forked
from tests.warm.client import ROOT, warm

pytestmark = [pytest.mark.slow, pytest.mark.timeout(2 * TIMEOUT_S)]

HERE, EXAMPLES = Path(__file__).parent, ROOT / "examples" / "frameworks"
JOBS: dict[str, dict[str, Any]] = {
    "Tagger": {
        "resources": {"workers": 2},
        "hyperparameters": {"batch_size": 12, "epochs": 5, "accumulate": 2, "clip_norm": 0.5},
    },
    "Normalized": {
        "hyperparameters": {
            "batch_size": 20,
            "epochs": 10,
            "optimizer": "adamw",
            "lr": 0.01,
            "weight_decay": 0.1,
        }
    },
    "Regression": {
        "dataset": "line",
        "hyperparameters": {"batch_size": 16, "epochs": 20, "optimizer": "sgd", "lr": 0.2},
    },
}


@pytest.mark.usefixtures("quick_compiler", "jax_imported")
async def test_jobs_train_as_plain_loops_do_and_orbax_restores_them(
    warm_address: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (line := tmp_path / "line").mkdir()
    rows = ({"x": at / 16, "y": 3 * at / 16 + 1, "note": f"row {at}"} for at in range(-16, 16))
    (line / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    flags = [*SLOW_NODES, f"--start-timeout-ms={TIMEOUT_S * 1000}"]
    environ = with_extras(HERE) | {MARKER: str(tmp_path / "died")}
    options = warm(nodes=1, slots=2, arguments=flags, environ=environ)
    async with LocalCluster(tmp_path / "nodes", **options) as cluster, cluster.client() as client:
        monkeypatch.setenv("DISTROML_URL", cluster.urls[0])
        await client.wait_for_dataset(
            (await client.add_dataset("line", line, workers=1))["job_id"], TIMEOUT_S
        )
        for name, fields in JOBS.items():
            await client.submit(
                {"name": name, "framework": "jax", "entrypoint": f"jax_adapters:{name}"} | fields
            )
        assert await asyncio.to_thread(run, ["submit", str(EXAMPLES / "flax_rings.yaml")]) == 0
        results = {}
        for job_id in (
            one["job_id"]
            for one in (await client.jobs())["jobs"]
            if one["name"] in (*JOBS, "rings")
        ):
            job = await client.wait(job_id, TIMEOUT_S)
            assert job["status"] == "COMPLETED", (job["reason"], await client.logs(job_id))
            told = await client.metrics(job_id, name="lr")
            results[job["name"]] = {
                "job_id": job_id,
                "metrics": (await client.metrics(job_id))["latest"],
                "lr": told["series"][0]["values"],
            }
        assert (tmp_path / "died").exists()
        assert (await client.incidents(results["Tagger"]["job_id"]))["incidents"]
        (file := tmp_path / "results.json").write_text(json.dumps(results))
        await asyncio.to_thread(
            run_forked, warm_address, EXAMPLES, "plain_loops", file, environ=with_extras(HERE)
        )


async def test_a_step_of_the_example_is_replayed(tmp_path: Path) -> None:
    flags = [*SLOW_NODES, f"--start-timeout-ms={TIMEOUT_S * 1000}"]
    options = warm(nodes=1, slots=2, arguments=flags, environ=with_extras())
    async with LocalCluster(tmp_path / "nodes", **options) as cluster, cluster.client() as client:
        spec = {
            "framework": "jax",
            "entrypoint": "flax_rings:Rings",
            "code": await client.upload_code(EXAMPLES),
            "resources": {"workers": 2},
            "checkpointing": {"every_n_steps": 4},
            "steps": 7,
        }
        job = await client.wait((await client.submit(spec))["job_id"], TIMEOUT_S)
        words = ("--url", cluster.urls[0], "replay", job["job_id"], "--step", 7)
        process = program(*words, env=os.environ | with_extras())
        out, err = await asyncio.to_thread(process.communicate, timeout=TIMEOUT_S)
    assert "bit for bit: the loss of 3 steps, the state after step 7." in out, out + err
