"""Today's package can be installed over running nodes of the last release, which are restarted afterwards.

In between, old processes import new files, and processes of the new version train with those of the old one.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.model import levels
from tests.compat.releases import LAST
from tests.compat.rolling import PATIENCE_S
from tests.compat.versions import ROOT, Package, need_package
from tests.compat.workload import SHARDED, complete, small_job
from tests.integration.jobs import SLOW_NODES, until_step

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

USER_CODE = Path(__file__).parent / "user_code"
ADAPTER: dict[str, Any] = {
    "entrypoint": "paced:Paced",
    "resources": {"workers": 2},
    "hyperparameters": {"epochs": 100},
    "checkpointing": {"every_n_steps": 100},
    "steps": 1000,
    "seed": 3,
    "max_restarts": 10,
}
SCRIPT: dict[str, Any] = {
    "script": "python -m paced_elastic",
    "resources": {"workers": 2},
    "max_restarts": 10,
}


def _install(source: Path, site: Path) -> None:
    """Replace the package's files by two renames, so that no process imports half of a copy."""
    shutil.copytree(source / "distroml", site / "next")
    if (site / "distroml").exists():
        (site / "distroml").rename(site / "previous")
    (site / "next").rename(site / "distroml")


async def _result(client: AsyncClient, job_id: str) -> str:
    """Wait for a job to complete, and return its digest or the weights that it printed."""
    job = await client.wait(job_id, PATIENCE_S)
    assert job["status"] == "COMPLETED", job["reason"]
    if not job["spec"].get("script"):
        return job["result"]["state_digest"]
    lines = (await client.logs(job_id, tail=100))["lines"]
    (weights,) = {one["line"] for one in lines if one["line"].startswith("weights")}
    return weights


async def _kill_a_worker(cluster: LocalCluster, client: AsyncClient, job_id: str) -> None:
    """Kill one worker, and check that the job trains again after a single recovery."""
    before = await client.job(job_id)
    os.kill(before["workers"][1]["pid"], signal.SIGKILL)
    after = await until_step(cluster, client, job_id, before["step"] + 10)
    assert after["restarts"] == before["restarts"] + 1, await client.incidents(job_id)


async def test_jobs_run_and_recover_between_installation_and_restart(tmp_path: Path) -> None:
    site, slow, installed = tmp_path / "site", tmp_path / "slow", tmp_path / "installed"
    _install(need_package(LAST.commit).path, site)
    environ = Package(LAST.commit, site).environ | {"PACED_WHILE": str(slow)}
    environ["PYTHONPATH"] += f"{os.pathsep}{USER_CODE}"
    cluster = LocalCluster(tmp_path, slots=(4, 4, 0), environ=environ)
    late = {"script": f"python -m late_imports {installed}", "max_restarts": 0}
    late |= {"resources": {"workers": 1}}
    async with cluster, cluster.client(timeout_s=PATIENCE_S) as client:
        specs = (ADAPTER, SCRIPT)
        undisturbed = [await _result(client, await complete(client, one)) for one in specs]
        slow.touch()
        *training, waiting = [(await client.submit(one))["job_id"] for one in (*specs, late)]
        for job_id in training:
            await until_step(cluster, client, job_id, 2)
        await cluster.until(
            lambda: asyncio.to_thread((tmp_path / "waiting").exists), bool, "the first imports"
        )
        _, script = training
        await cluster.until(
            lambda: client.job(script),
            lambda job: all(one["standby"] and one["standby"]["ready"] for one in job["workers"]),
            "the imports of the standby processes",
            timeout_s=PATIENCE_S,
        )

        _install(ROOT, site)
        installed.touch()
        job = await client.wait(waiting, PATIENCE_S)
        assert job["status"] == "COMPLETED", job["reason"]
        await complete(client, small_job("new", steps=8, every=4) | SHARDED)
        (rows := tmp_path / "rows.jsonl").write_text('{"x": 1}\n')
        task = await client.add_dataset("rows", rows, workers=1)
        assert (await client.wait_for_dataset(task["job_id"], PATIENCE_S))["status"] == "done"
        # The script's first replacement was started before the installation, and its second one after it.
        for job_id in (*training, script):
            await _kill_a_worker(cluster, client, job_id)

        for name in ("c", "b", "a"):
            node = cluster.nodes[name]
            assert await node.stop() == 0, node.log_tail()
            node.start(cluster.environ)
            await cluster.wait_ready(name, timeout_s=PATIENCE_S)
            if name == "c":
                await client.transfer_leadership(name)
        assert (await client.finish_upgrade())["level"] == levels.NEWEST
        for job_id in training:
            assert (await client.job(job_id))["finished_at"] is None, "it was to train throughout"
        slow.unlink()
        # On a busy machine the remaining steps of both jobs take longer than one wait.
        await cluster.until(
            lambda: client.job(training[0]),
            lambda job: job["step"] >= 600,
            "half of the remaining steps",
            timeout_s=PATIENCE_S,
        )
        assert [await _result(client, one) for one in training] == undisturbed


@pytest.mark.frameworks
async def test_a_fine_tune_has_the_same_result_after_the_installation(tmp_path: Path) -> None:
    from tests.runtime.datasets.tasks.chat_models import write_lines
    from tests.runtime.training.frameworks.huggingface import models

    _install(need_package(LAST.commit).path, site := tmp_path / "site")
    section = {"model": str(models.llama(tmp_path / "model")), "lora": {"r": 2}}
    spec = {"framework": "huggingface", "dataset": "chats"}
    spec |= {"dataset_options": {"evaluate_on": "chats"}}
    spec |= {"huggingface": section | {"args": {"assistant_only_loss": True}}}
    rows = write_lines(tmp_path / "chats.jsonl", models.chats(12))
    environ = Package(LAST.commit, site).environ
    cluster = LocalCluster(tmp_path, nodes=1, slots=1, environ=environ, arguments=SLOW_NODES)
    async with cluster, cluster.client(timeout_s=PATIENCE_S) as client:
        task = await client.add_dataset("chats", rows, workers=1)
        await client.wait_for_dataset(task["job_id"], PATIENCE_S)
        before = await _result(client, await complete(client, spec))
        _install(ROOT, site)
        assert await _result(client, await complete(client, spec)) == before


@pytest.mark.parametrize("role", ["script", pytest.param("worker", marks=pytest.mark.frameworks)])
def test_late_imports_need_no_new_name_of_a_loaded_module(tmp_path: Path, role: str) -> None:
    command = [sys.executable, USER_CODE / "late_modules.py", role, ROOT]
    environ = os.environ | need_package(LAST.commit).environ
    subprocess.run(command, cwd=tmp_path, env=environ, check=True)
