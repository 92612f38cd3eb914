"""What jobs run with on a real node: their packages, their secrets, and for adapters the code that was submitted."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from distroml.local_cluster import LocalCluster
from tests.runtime.workspace.environments.wheels import build_wheel
from tests.warm.client import warm

pytestmark = [pytest.mark.slow, pytest.mark.asyncio(loop_scope="module")]

PATIENCE_S = 120
IN_FILE, IN_VARIABLE = "from-a-file-4711", "from-a-variable-0815"
SCRIPT, ADAPTER = {"script": "python train.py"}, {"entrypoint": "train:Adapter"}
of_both_kinds = pytest.mark.parametrize("kind", [SCRIPT, ADAPTER], ids=["script", "adapter"])

TELLS_SECRETS = """
import os
print("has", sorted(name for name, value in os.environ.items() if value.startswith("from-a-")))
print("printed", os.environ["FIRST"], "backwards", os.environ["FIRST"][::-1])
raise ValueError("refused " + os.environ["SECOND"])
"""
PRINTS_ON = """
import os, time
while True:
    print(os.path.exists(os.environ["MARK"]), "with", os.environ["ROTATED"])
    time.sleep(0.1)
"""
TRAINS = """
import pathlib, time, torch, distroml, helper
print("runs", helper.VERSION, pathlib.Path("data.txt").read_text())

class Adapter(distroml.FrameworkAdapter):
    def build_model(self, spec):
        return torch.nn.Linear(2, 2)
    def build_dataset(self, spec):
        return torch.utils.data.TensorDataset(torch.randn(256, 2), torch.zeros(256).long())
    def forward(self, module, batch):
        time.sleep(0.05)
        return module(batch[0])
"""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[LocalCluster]:
    folder = tmp_path_factory.mktemp("environments")
    (folder / "mounted").mkdir()
    (folder / "mounted/first").write_text(f"{IN_FILE}\n")
    environ = {"DISTROML_SECRET_SECOND": IN_VARIABLE, "DISTROML_SECRET_THIRD": "from-a-stranger"}
    options = warm(environ=environ, arguments=["--secrets-dir", str(folder / "mounted")])
    async with LocalCluster(folder, nodes=1, slots=2, **options) as started:
        yield started


async def submit(cluster: LocalCluster, code: Path, train: str, **spec: Any) -> str:
    (code / "train.py").write_text(train)
    async with cluster.client() as client:
        return (await client.submit({"code": await client.upload_code(code), **spec}))["job_id"]


async def ended(cluster: LocalCluster, job_id: str) -> dict[str, Any]:
    async with cluster.client() as client:
        return await client.wait(job_id, PATIENCE_S)


async def log_with(cluster: LocalCluster, job_id: str, text: str, times: int = 1) -> str:
    async def read() -> str:
        async with cluster.client() as client:
            return "\n".join(one["line"] for one in (await client.logs(job_id))["lines"])

    return await cluster.until(
        read, lambda log: log.count(text) >= times, f"'{text}' in the log", timeout_s=PATIENCE_S
    )


async def test_ranks_share_one_installation(cluster: LocalCluster, tmp_path: Path) -> None:
    build_wheel(tmp_path / "wheels", "alpha", "1.5", "torch")
    (tmp_path / "needs.txt").write_text("--no-index\n-f wheels\nalpha\n")
    train = "import alpha, distroml; print('has', alpha.VERSION)"
    spec = {**SCRIPT, "environment": "needs.txt", "resources": {"workers": 2}}
    job = await ended(cluster, await submit(cluster, tmp_path, train, **spec))
    assert job["status"] == "COMPLETED", job["reason"]
    log = await log_with(cluster, job["job_id"], "has 1.5", times=2)
    assert log.count("installing needs.txt on node a\n") == 1

    (tmp_path / "needs.txt").write_text("--no-index\nalhpa\n")
    job = await ended(cluster, await submit(cluster, tmp_path, train, **spec))
    assert (job["status"], job["generation"]) == ("FAILED", 1)
    assert "needs alhpa, and there is no such package" in job["reason"]


@of_both_kinds
async def test_a_job_gets_the_secrets_that_it_names_and_nothing_shows_them(
    cluster: LocalCluster, tmp_path: Path, kind: dict[str, str]
) -> None:
    spec = {**kind, "secrets": ["FIRST", "SECOND"], "max_restarts": 0}
    job_id = await submit(cluster, tmp_path, TELLS_SECRETS, **spec)
    job = await ended(cluster, job_id)
    log = await log_with(cluster, job_id, "ValueError: refused ***")
    assert f"has ['FIRST', 'SECOND']\nprinted *** backwards {IN_FILE[::-1]}" in log
    async with cluster.client() as client:
        told = json.dumps([job, await client.incidents(job_id), await client.workers()])
    assert "refused ***" in told
    for secret in (IN_FILE, IN_VARIABLE):
        assert secret not in told + log + cluster.log_tails(10_000)


@of_both_kinds
async def test_a_job_waits_for_a_missing_secret_and_names_it_with_its_node(
    cluster: LocalCluster, tmp_path: Path, kind: dict[str, str]
) -> None:
    job_id = await submit(cluster, tmp_path, "", **kind, secrets=["ABSENT"])
    async with cluster.client() as client:
        await cluster.until(
            lambda: client.job(job_id),
            lambda job: "no secret ABSENT for project 'default' on a" in job["reason"],
            what="the job to name the secret",
        )
        assert (await client.cancel(job_id))["status"] == "CANCELLED"


async def test_a_replaced_rank_of_an_adapter_runs_what_was_submitted(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    (tmp_path / "src").mkdir()
    (tmp_path / "src/helper.py").write_text("VERSION = 'first'")
    (tmp_path / "data.txt").write_text("data")
    spec = {**ADAPTER, "steps": 100_000, "env": {"PYTHONPATH": "src"}, "resources": {"workers": 2}}
    job_id = await submit(cluster, tmp_path, TRAINS, **spec)
    async with cluster.client() as client:

        async def trains(generation: int) -> dict[str, Any]:
            return await cluster.until(
                lambda: client.job(job_id),
                lambda job: job["generation"] >= generation and job["status"] == "RUNNING",
                f"generation {generation} to train",
                timeout_s=PATIENCE_S,
            )

        job = await trains(1)
        (tmp_path / "src/helper.py").write_text("VERSION = 'edited'")
        await client.upload_code(tmp_path)
        os.kill(job["workers"][1]["pid"], signal.SIGKILL)
        await trains(2)
        assert "edited" not in await log_with(cluster, job_id, "runs first data", times=3)
        await client.cancel(job_id)


async def test_an_agent_that_comes_back_masks_a_secret_that_was_rotated(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    file, mark = cluster.directory / "mounted/ROTATED", tmp_path / "agent-is-back"
    file.write_text("old-value")
    spec = {**SCRIPT, "secrets": ["ROTATED"], "env": {"MARK": str(mark)}, "standby": False}
    job_id = await submit(cluster, tmp_path, PRINTS_ON, **spec)
    await log_with(cluster, job_id, "False with ***")
    file.write_text("new-value")
    cluster.nodes["a"].kill()
    cluster.nodes["a"].start()
    await cluster.wait_ready()
    mark.touch()
    async with cluster.client() as client:
        log = await log_with(cluster, job_id, "True with ***")
        await client.cancel(job_id)
    assert "new-value" not in log
    assert "old-value" not in log
