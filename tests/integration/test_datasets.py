"""Jobs on registered datasets: whatever fails, they learn from the same samples in the same steps."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio

from distroml.client import AsyncClient, Json
from distroml.local_cluster import LocalCluster
from tests.integration.dataset_jobs import (
    BATCH,
    RECORDING,
    SAMPLES,
    TIMEOUT_S,
    Bucket,
    assert_each_once,
    bits,
    bucket_server,
    completed,
    data_waits,
    failures,
    recording,
    registered,
    spec_for,
    steps_in,
)
from tests.integration.jobs import SLOW_NODES, until_checkpoint, until_status
from tests.runtime.datasets.samples import write_dataset
from tests.runtime.storage.stores.object_server import CREDENTIALS
from tests.suite.scratch import scratch_directory
from tests.warm.client import warm

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(2 * TIMEOUT_S),
]

FAR_FIRST, FAR_SAMPLES = 1000, 63
"""The dataset in the bucket; with the one on disk it fills twelve batches."""
MIX = {"mix": {"near": 3, "far": 1}}
TABLE = {"inputs": "x", "targets": "label", "classes": 2}


@pytest.fixture(scope="module")
def place() -> Iterator[Path]:
    with scratch_directory() as directory:
        yield Path(directory)


@pytest.fixture(scope="module")
def bucket() -> Iterator[Bucket]:
    with bucket_server() as server:
        yield server


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def cluster(place: Path) -> AsyncIterator[LocalCluster]:
    options = warm(nodes=3, slots=1, arguments=SLOW_NODES, environ=CREDENTIALS)
    async with LocalCluster(place / "c", **options) as cluster:
        yield cluster


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def client(cluster: LocalCluster, place: Path, bucket: Bucket) -> AsyncIterator[AsyncClient]:
    async with cluster.client(timeout_s=60) as client:
        far = write_dataset("parquet", place / "far", FAR_SAMPLES, first=FAR_FIRST)
        await registered(client, "far", bucket.put(far))
        await registered(client, "near", write_dataset("jsonl", place / "near", SAMPLES))
        yield client


async def trained(client: AsyncClient, spec: Json) -> Json:
    return await completed(client, (await client.submit(spec))["job_id"])


async def goes_on(cluster: LocalCluster, client: AsyncClient, before: Json, ranks: int) -> Json:
    """The job once a later generation of so many ranks has made steps."""

    def trains(job: Json) -> bool:
        assert not job["finished_at"], job["reason"]
        phases = [one["phase"] for one in job["workers"] if one["timing"]]
        return job["generation"] > before["generation"] and phases == ["TRAINING"] * ranks

    job: Json = await cluster.until(
        lambda: client.job(before["job_id"]), trains, f"{ranks} ranks to train", timeout_s=120
    )
    return job


async def test_no_failure_changes_what_a_mix_of_disk_and_bucket_is_trained_on(
    cluster: LocalCluster, client: AsyncClient, tmp_path: Path
) -> None:
    spec = spec_for(MIX, steps=300, max_restarts=10, checkpointing={"every_n_steps": 100})
    spec["resources"] = {"workers": 3, "min_workers": 2}
    job_id = await recording(client, spec, tmp_path / "disturbed", PACE_S=0.4)
    job = await goes_on(cluster, client, {"job_id": job_id, "generation": 0}, ranks=3)

    os.kill(job["workers"][0]["pid"], signal.SIGKILL)
    job = await goes_on(cluster, client, job, ranks=3)

    leader = await cluster.leader()
    follower = next(name for name in cluster.nodes if name != leader)
    for lost in (follower, leader):
        cluster.nodes[lost].power_off()
        job = await goes_on(cluster, client, job, ranks=2)
        cluster.nodes[lost].start()
        job = await goes_on(cluster, client, job, ranks=3)

    await client.pause(job_id)
    await until_status(cluster, client, job_id, "PAUSED")
    await client.resume(job_id)
    job = await goes_on(cluster, client, job, ranks=3)

    await until_checkpoint(cluster, client, job_id)
    for node in cluster.nodes.values():
        node.power_off()
    for node in cluster.nodes.values():
        node.start()
    await cluster.wait_ready()
    await goes_on(cluster, client, job, ranks=3)

    (tmp_path / "disturbed" / "hurry").touch()
    disturbed = await completed(client, job_id)
    undisturbed = await completed(client, await recording(client, spec, tmp_path / "plain"))
    assert await failures(client, undisturbed["job_id"]) == []
    assert bits(disturbed) == bits(undisturbed)
    steps = steps_in(tmp_path / "disturbed")
    assert steps == steps_in(tmp_path / "plain")

    # Each part runs through epochs of its own, so none of its samples is ahead of another by more than one.
    counts = Counter(number for step in steps for number in step)
    near = [counts[number] for number in range(SAMPLES)]
    far = [counts[FAR_FIRST + number] for number in range(FAR_SAMPLES)]
    assert (sum(near), sum(far)) == (225 * BATCH, 75 * BATCH)
    assert max(near) - min(near) <= 1
    assert max(far) - min(far) <= 1


@pytest.mark.integration("fsdp")
@pytest.mark.parametrize(
    "distributed",
    [
        {"strategy": "fsdp"},
        {"strategy": "local_sgd", "sync_every_n_steps": 4},
        {"strategy": "parameter_server", "max_staleness": 2},
    ],
    ids=lambda one: one["strategy"],
)
async def test_under_other_loops_a_kill_loses_and_repeats_no_sample(
    client: AsyncClient, tmp_path: Path, distributed: Json
) -> None:
    spec = spec_for("near", distributed=distributed)
    job = await completed(client, await recording(client, spec, tmp_path / "job", DIES_AT=10))
    assert job["restarts"] >= 1
    assert_each_once(steps_in(tmp_path / "job"), epochs=2)
    assert len(await data_waits(client, job["job_id"])) == job["step"]


@pytest.mark.parametrize("where", ["disk", "bucket"])
async def test_a_replaced_file_ends_the_job_at_once_and_is_named(
    client: AsyncClient, bucket: Bucket, tmp_path: Path, where: str
) -> None:
    directory = write_dataset("jsonl", tmp_path / f"replaced-{where}", first=5000)
    await registered(client, where, bucket.put(directory) if where == "bucket" else directory)
    file = sorted(directory.iterdir())[2]
    file.write_text(file.read_text().replace("says", "said"))
    bucket.put(directory)
    job = await client.submit(spec_for(where, workers=1, dataset_options=TABLE))
    job = await client.wait(job["job_id"], TIMEOUT_S)
    assert (job["status"], job["generation"]) == ("FAILED", 1)
    assert job["reason"].startswith("DatasetChanged: ")
    assert file.name in job["reason"]


async def test_an_adapter_without_data_is_told_that_its_dataset_is_not_registered(
    client: AsyncClient,
) -> None:
    job = await client.submit(spec_for("nearr", workers=1, entrypoint=RECORDING))
    job = await client.wait(job["job_id"], TIMEOUT_S)
    assert (job["status"], job["generation"]) == ("FAILED", 1)
    assert "No dataset 'nearr' was registered" in job["reason"]


async def test_a_built_in_model_learns_from_one_dataset_and_is_evaluated_on_another(
    client: AsyncClient,
) -> None:
    spec = spec_for("near", dataset_options=TABLE | {"evaluate_on": "far"}, epochs=8)
    spec["hyperparameters"]["lr"] = 0.01
    assert (await trained(client, spec))["result"]["metrics"]["accuracy"] > 0.9


async def test_what_an_adapter_opens_itself_is_read_like_what_its_job_names(
    client: AsyncClient,
) -> None:
    named = await trained(client, spec_for("near", workers=1, dataset_options=TABLE))
    options = {"transform": "tests.integration.recording:as_pair"}
    spec = spec_for("far", workers=1, dataset_options=options)
    own = await trained(client, spec | {"entrypoint": "tests.integration.recording:Opening"})
    assert own["result"]["sample_digest"] == named["result"]["sample_digest"]
    assert "accuracy" in own["result"]["metrics"]


@pytest.mark.parametrize("strategy", ["pipeline", "tensor"])
async def test_the_transformer_reads_text_as_bytes(client: AsyncClient, strategy: str) -> None:
    shape = {"context": 24, "width": 16, "layers": 2}
    spec = spec_for("near", model="transformer", model_options=shape, epochs=3)
    spec |= {"distributed": {"strategy": strategy}, "dataset_options": {"evaluate_on": "far"}}
    spec["hyperparameters"]["lr"] = 0.02
    assert (await trained(client, spec))["result"]["metrics"]["perplexity"] < 30


async def test_a_checkpoint_says_where_it_stands_also_once_its_dataset_is_gone(
    cluster: LocalCluster, client: AsyncClient, tmp_path: Path
) -> None:
    await registered(client, "brief", write_dataset("text", tmp_path / "brief", SAMPLES))
    # Only a final checkpoint is certain to be committed, so a longer job shows what comes after it.
    spec = spec_for("brief", steps=11, checkpointing={"enabled": True})
    job_id = await recording(client, spec, tmp_path / "job")
    await completed(client, job_id)
    longer_id = await recording(client, spec_for("brief", steps=12), tmp_path / "longer")
    await completed(client, longer_id)
    await client.remove_dataset("brief")

    data = (await client.checkpoint(job_id, 11))["data"]
    assert data["samples_consumed"] == SAMPLES + 2 * BATCH
    following = steps_in(tmp_path / "longer")[11]
    assert [one["id"] for one in data["places"]] == [following[0], following[BATCH // 2]]
    for one in data["places"]:
        line = (tmp_path / "brief" / one["file"]).read_text().splitlines()[one["sample"]]
        assert line.startswith(f"sample {one['id']} ")
        assert one["epoch"] == 1

    shown = await asyncio.to_thread(_command, cluster, "checkpoint", "show", job_id, "--step=11")
    assert "epoch 1, next batch 2 of 9; 161 samples consumed" in shown
    assert "brief@1" in shown
    assert all(one["file"] in shown for one in data["places"])

    later = spec_for("near", workers=1, steps=12, init_from={"job": job_id})
    later_id = await recording(client, later, tmp_path / "later")
    await completed(client, later_id)
    await cluster.until(
        lambda: client.logs(later_id),
        lambda page: "11 steps have read brief@1" in str(page) and "would read near@1" in str(page),
        "the job to say that its data has changed",
    )


def _command(cluster: LocalCluster, *words: Any) -> str:
    return subprocess.run(
        [sys.executable, "-c", "from distroml.cli.main import main; main()", *words],
        env=os.environ | cluster.client_environ | {"COLUMNS": "200"},
        check=True,
        capture_output=True,
        text=True,
        timeout=60,
    ).stdout
