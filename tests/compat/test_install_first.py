"""An operator who installs over a running node, and then restarts it, loses no job and nothing that was stored.

Until the restart, the node's processes import new files into the old modules that they have loaded.
"""

from __future__ import annotations

import asyncio
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from distroml import __version__
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.model import BLAMELESS, FailureKind, levels
from distroml.model.reports import INSTALLED_OVER
from tests.compat.memory import forgotten, remembered
from tests.compat.releases import LAST
from tests.compat.rolling import PATIENCE_S
from tests.compat.versions import ROOT, Package, need_package
from tests.compat.workload import complete
from tests.integration.jobs import SLOW_NODES, until_checkpoint, until_status, until_step

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

USER_CODE = Path(__file__).parent / "user_code"
JOBS: dict[str, dict[str, Any]] = {
    "adapter": {
        "entrypoint": "paced:Paced",
        "resources": {"workers": 2},
        "hyperparameters": {"epochs": 100, "batch_size": 128},
        "checkpointing": {"every_n_steps": 20},
        "steps": 160,
        "seed": 3,
    },
    "script": {"script": "python -m paced_elastic", "resources": {"workers": 2}},
}


def _install(source: Path | None, site: Path) -> None:
    """Replace the package in ``site`` by that of ``source``, or by one of which no module can be imported."""
    shutil.copytree((source or ROOT) / "distroml", staged := site / "next")
    for file in () if source else staged.rglob("*.py"):
        file.write_text("raise ImportError('this module has moved')\n")
    shutil.rmtree(site / "previous", ignore_errors=True)
    if (site / "distroml").exists():
        (site / "distroml").rename(site / "previous")
    staged.rename(site / "distroml")


def _node_on(site: Path, slots: int) -> LocalCluster:
    """Return a cluster of one node, so that no job can escape to a node whose files are intact."""
    environ = Package("", site).environ | {"PACED_WHILE": str(site.with_name("slow"))}
    environ["PYTHONPATH"] += f"{os.pathsep}{USER_CODE}"
    return LocalCluster(site.parent, nodes=1, slots=slots, environ=environ, arguments=SLOW_NODES)


async def _result(client: AsyncClient, job_id: str) -> str:
    """Wait for a job to complete, and return its digest or the weights that it printed."""
    job = await client.wait(job_id, PATIENCE_S)
    assert job["status"] == "COMPLETED", job["reason"]
    if not job["spec"].get("script"):
        return job["result"]["state_digest"]
    lines = (await client.logs(job_id, tail=100))["lines"]
    (weights,) = {one["line"] for one in lines if one["line"].startswith("weights")}
    return weights


async def _failures(client: AsyncClient, job_id: str) -> list[str]:
    """Return the kinds of a job's incidents that count against its restarts, or against a host."""
    kinds = [one["cause"]["kind"] for one in (await client.incidents(job_id))["incidents"]]
    return [kind for kind in kinds if FailureKind(kind) not in BLAMELESS]


@pytest.mark.parametrize("how", ["stopped", "stopped with no module left", "killed"])
async def test_jobs_of_the_last_release_survive_an_installation_and_the_restart(
    how: str, tmp_path: Path
) -> None:
    """A node that is killed leaves its workers behind, and costs their jobs a restart, as the loss of a host does."""
    _install(need_package(LAST.commit).path, site := tmp_path / "site")
    cluster = _node_on(site, slots=4)
    node = cluster.nodes["a"]
    async with cluster, cluster.client(timeout_s=PATIENCE_S) as client:
        ended = {name: await complete(client, spec) for name, spec in JOBS.items()}
        undisturbed = [await _result(client, job_id) for job_id in ended.values()]
        stored = await remembered(client, ended)
        (tmp_path / "slow").touch()
        adapter, script = [(await client.submit(spec))["job_id"] for spec in JOBS.values()]
        await until_checkpoint(cluster, client, adapter)
        await until_step(cluster, client, script, 2)
        await cluster.until(
            lambda: client.job(script),
            lambda job: all(one["standby"] and one["standby"]["ready"] for one in job["workers"]),
            "the imports of the standby processes",
            timeout_s=PATIENCE_S,
        )

        has_no_modules = how == "stopped with no module left"
        _install(None if has_no_modules else ROOT, site)
        for job_id in (adapter, script):
            await until_step(cluster, client, job_id, (await client.job(job_id))["step"] + 2)
        if how == "killed":
            node.kill()
        else:
            assert await node.stop() == 0, node.log_tail()
        if has_no_modules:
            _install(ROOT, site)
        (tmp_path / "slow").unlink()
        node.start(cluster.environ)
        await cluster.wait_ready(timeout_s=PATIENCE_S)

        assert [await _result(client, job_id) for job_id in (adapter, script)] == undisturbed
        for job_id in (adapter, script):
            assert (await client.incidents(job_id))["incidents"], "it ended before the restart"
            assert await _failures(client, job_id) == ["node_restarted"] * (how == "killed")
        assert (await client.finish_upgrade())["level"] == levels.NEWEST
        assert forgotten(stored, await remembered(client, ended)) == []
        assert [one["set_aside"] for one in (await client.nodes())["nodes"]] == [None]


@pytest.mark.frameworks
async def test_a_fine_tune_that_starts_on_0_4_0_after_an_installation_waits(tmp_path: Path) -> None:
    from tests.runtime.datasets.tasks.chat_models import write_lines
    from tests.runtime.training.frameworks.huggingface import models

    _install(need_package("4dba1ca9").path, site := tmp_path / "site")
    spec = {"framework": "huggingface", "dataset": "chats", "steps": 1, "max_restarts": 0}
    spec |= {"huggingface": {"model": str(models.llama(tmp_path / "model"))}}
    rows = write_lines(tmp_path / "chats.jsonl", models.chats(12))
    cluster = _node_on(site, slots=1)
    node = cluster.nodes["a"]
    async with cluster, cluster.client(timeout_s=PATIENCE_S) as client:
        task = await client.add_dataset("chats", rows, workers=1)
        await client.wait_for_dataset(task["job_id"], PATIENCE_S)
        _install(ROOT, site)
        job_id = (await client.submit(spec))["job_id"]
        await cluster.until(
            lambda: client.logs(job_id, tail=100),
            lambda logs: "waits for the node's restart" in str(logs),
            "the worker to find the new files",
        )
        assert await node.stop() == 0, node.log_tail()
        node.start(cluster.environ)
        await cluster.wait_ready(timeout_s=PATIENCE_S)
        assert await _result(client, job_id)
        assert await _failures(client, job_id) == []


async def test_a_node_whose_files_were_replaced_says_so_and_keeps_its_jobs(tmp_path: Path) -> None:
    _install(ROOT, site := tmp_path / "site")
    cluster, installed = _node_on(site, slots=2), tmp_path / "installed"
    node = cluster.nodes["a"]
    spec = {"script": f"python -m late_imports {installed}", "max_restarts": 0}
    spec |= {"resources": {"workers": 1}}
    async with cluster, cluster.client(timeout_s=PATIENCE_S) as client:
        running = (await client.submit(spec))["job_id"]
        await cluster.until(
            lambda: asyncio.to_thread((tmp_path / "waiting").exists),
            bool,
            "the script's first imports",
            timeout_s=PATIENCE_S,
        )
        await until_status(cluster, client, running, "RUNNING")
        _install(None, site)
        installed.touch()
        await cluster.until(
            lambda: client.job(running), lambda job: job["status"] != "RUNNING", "the failed import"
        )
        queued = (await client.submit(spec))["job_id"]
        await cluster.until(
            lambda: client.job(queued),
            lambda job: INSTALLED_OVER in job["reason"],
            "the reason why the new job waits",
        )
        assert [one["unfit"] for one in (await client.nodes())["nodes"]] == [INSTALLED_OVER]
        assert "were replaced while it ran" in str(await client.doctor())
        assert await node.stop() == 0, node.log_tail()
        assert node.log_tail(1000).count("restart this node now") == 1

        _install(ROOT, site)
        init = site / "distroml/__init__.py"
        init.write_text(init.read_text().replace(__version__, f"{__version__}.1"))
        node.start(cluster.environ)
        await cluster.wait_ready(timeout_s=PATIENCE_S)
        for job_id in (running, queued):
            job = await client.wait(job_id, PATIENCE_S)
            assert (job["status"], await _failures(client, job_id)) == ("COMPLETED", [])
        assert "were replaced" not in str(await client.doctor())
