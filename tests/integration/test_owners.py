"""A real cluster loses the node of a middle rank: the other nodes go on with the files that they had."""

from __future__ import annotations

from pathlib import Path

import pytest

from distroml.client import AsyncClient, Json
from distroml.local_cluster import LocalCluster
from tests.integration.conftest import StartCluster
from tests.integration.dataset_jobs import TIMEOUT_S, bits, completed, registered, spec_for
from tests.integration.jobs import SLOW_NODES
from tests.runtime.datasets.samples import write_dataset

pytestmark = pytest.mark.slow

FILES, SAMPLES_PER_FILE = 16, 64


async def shards_while_training(
    cluster: LocalCluster, client: AsyncClient, job_id: str, ranks: int, signs: Path
) -> dict[str, list[int]]:
    """Return each node's shards once ``ranks`` ranks train, and check that each read only the files listed for it."""

    def notes(job: Json, worker: Json) -> Path:
        return signs / f"read-{job['generation']}-{worker['pid']}"

    def trains(job: Json) -> bool:
        assert not job["finished_at"], job["reason"]
        files = [notes(job, one) for one in job["workers"]]
        return len(files) == ranks and all(f.exists() and f.stat().st_size > 64 for f in files)

    job = await cluster.until(
        lambda: client.job(job_id), trains, f"{ranks} ranks to train", timeout_s=120
    )
    await cluster.until(
        lambda: client.dataset_placement("wiki", job_id=job_id),
        lambda page: page["generation"] == job["generation"],
        "the log to know that this generation has taken over",
        timeout_s=120,
    )
    for worker in job["workers"]:
        page = await client.dataset_placement("wiki", job_id=job_id, host=worker["node"])
        read = {int(one) // SAMPLES_PER_FILE for one in notes(job, worker).read_text().split()}
        assert read <= {one["number"] for one in page["files"]}
        assert len(page["files"]) <= FILES // 2
    return {one["node"]: one["shards"] for one in page["hosts"]}


async def files_of(cluster: LocalCluster, host: str, asked: str) -> list[Json]:
    async with cluster.client(asked) as client:
        await cluster.until(
            lambda: client.dataset_placement("wiki"),
            lambda page: len(page["hosts"]) == len(cluster.nodes),
            f"{asked} to know that all nodes are there",
        )
        return list((await client.dataset_placement("wiki", host=host))["files"])


@pytest.mark.timeout(2 * TIMEOUT_S)
async def test_one_shard_moves_and_returns_and_no_bit_changes(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    directory = write_dataset("jsonl", tmp_path / "wiki", FILES * SAMPLES_PER_FILE, FILES)
    (signs := tmp_path / "signs").mkdir()
    spec = spec_for("wiki", steps=400, entrypoint="tests.integration.by_process:ByProcess")
    spec["resources"] = {"workers": 4, "min_workers": 3}
    spec["env"] = {"SIGNS": str(signs), "PACE_S": "0.3"}
    async with (
        start_cluster(nodes=4, slots=1, arguments=SLOW_NODES) as cluster,
        cluster.client(timeout_s=60) as client,
    ):
        await registered(client, "wiki", directory)
        job_id = (await client.submit(spec))["job_id"]
        whole = await shards_while_training(cluster, client, job_id, 4, signs)
        (lost,) = (node for node, shards in whole.items() if shards == [1])
        placed = await files_of(cluster, lost, asked=min(whole.keys() - {lost}))

        cluster.nodes[lost].power_off()
        shrunk = await shards_while_training(cluster, client, job_id, 3, signs)
        assert {node: [one for one in shrunk[node] if one != 1] for node in shrunk} == {
            node: shards for node, shards in whole.items() if node != lost
        }

        cluster.nodes[lost].start()
        assert await shards_while_training(cluster, client, job_id, 4, signs) == whole
        assert await files_of(cluster, lost, asked=lost) == placed
        assert len(placed) == FILES // 4

        (signs / "hurry").touch()
        disturbed = await completed(client, job_id)
        undisturbed = await completed(client, (await client.submit(spec))["job_id"])
    assert bits(disturbed) == bits(undisturbed)
