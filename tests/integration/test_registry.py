"""The registry on real nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.errors import NotBuilt
from tests.integration import registry_node
from tests.integration.conftest import StartCluster
from tests.runtime.datasets.samples import write_dataset

pytestmark = pytest.mark.slow

WAIT_S = 180.0
SCRIPT = "import distroml\nprint('samples', len(distroml.dataset('wiki')))\n"


async def test_the_next_leader_commits_what_the_last_one_died_over(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    files = write_dataset("jsonl", tmp_path / "wiki", samples=64)
    (script := tmp_path / "count.py").write_text(SCRIPT)
    environ = {registry_node.MARK: str(tmp_path / "died")}
    async with (
        start_cluster(nodes=3, slots=1, module=registry_node.__name__, environ=environ) as cluster,
        cluster.client(timeout_s=60) as client,
    ):
        started = await client.add_dataset("wiki", files, total_samples=64)
        task = await client.wait_for_dataset(started["job_id"], WAIT_S)
        assert task["status"] == "done", task["reason"]
        assert sum(node.running for node in cluster.nodes.values()) == 2
        assert [one["reference"] for one in (await client.datasets())["datasets"]] == ["wiki@1"]

        job = await client.submit({"script": f"python {script}", "dataset": "wiki"})
        assert [one["digest"] for one in job["datasets"]] == [task["dataset"]["digest"]]
        job = await client.wait(job["job_id"], timeout_s=WAIT_S)
        assert job["status"] == "COMPLETED", job["reason"]


async def test_a_leader_without_numpy_has_datasets_registered(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    files = write_dataset("jsonl", tmp_path / "wiki", samples=64)
    async with (
        start_cluster(nodes=1, learners=1, slots=[0, 2], module=registry_node.__name__) as cluster,
        cluster.client("a", timeout_s=60) as client,
    ):
        started = [await client.add_dataset("wiki", files, total_samples=n) for n in (64, 70)]
        right, wrong = [await client.wait_for_dataset(one["job_id"], WAIT_S) for one in started]
        assert (right["status"], wrong["status"]) == ("done", "failed"), right["reason"]
        assert "64 samples, and total_samples says 70" in wrong["reason"]
        with pytest.raises(NotBuilt, match="numpy is not installed"):
            await client.dataset("wiki")
        await cluster.nodes["l1"].stop()
        assert await client.dataset_index("wiki")
