"""A bucket that stalls and fails for longer than any deadline of the cluster costs time and nothing else.

One outage hits all jobs at once: one for each format, a built-in model that has yet to start, and scripts.
"""

from __future__ import annotations

import os
import signal
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from pathlib import Path

import aiohttp
import pytest
import pytest_asyncio

from distroml.cli.report.progress import JobProgress
from distroml.client import AsyncClient, Json
from distroml.local_cluster import LocalCluster
from tests.integration.dataset_jobs import (
    BATCH,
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
    script,
    spec_for,
    steps_in,
)
from tests.integration.jobs import SLOW_NODES, until_status
from tests.runtime.datasets.samples import FORMATS, write_dataset
from tests.runtime.storage.stores.object_server import CREDENTIALS
from tests.suite.scratch import scratch_directory
from tests.warm.client import warm

pytestmark = [
    pytest.mark.slow,
    pytest.mark.asyncio(loop_scope="module"),
    pytest.mark.timeout(4 * TIMEOUT_S),
]

DEADLINE_S = 30
"""The cluster's longest: for a start, and for a step. The outage lasts longer for each job."""
FLAGS = [
    *SLOW_NODES,
    f"--hang-floor-ms={DEADLINE_S * 1000 // 3}",
    f"--hang-ceiling-ms={DEADLINE_S * 1000}",
    f"--start-timeout-ms={DEADLINE_S * 1000}",
]
DIES_AT = 12

OWN_LOOP = f"""\
import json, os, torch, distroml

weight = torch.nn.Parameter(torch.zeros(4))
optimizer = torch.optim.SGD([weight], lr=0.01)
batches = distroml.dataset().batches({BATCH}, epochs=2, seed=7, workers=1)
for batch in batches:
    (batch["x"] @ weight).sum().backward()
    optimizer.step()
    with open(os.environ["SIGNS"] + "/record", "a") as file:
        print(json.dumps([batches.step, 0, batch["number"].tolist()]), file=file)
"""
ELASTIC = f"""\
import json, os, pathlib, torch, distroml

signs = pathlib.Path(os.environ["SIGNS"])
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = distroml.elastic(model, optimizer)
batches = run.batches(distroml.dataset("elastic-s3"), batch_size={BATCH}, seed=7)
for step in run.steps(2 * batches.batches_per_epoch):
    batch = next(batches)
    if (step, run.rank, run.generation) == ({DIES_AT}, 1, 1):
        os.kill(os.getpid(), 9)
    optimizer.zero_grad()
    (model(batch["x"]).square().mean() * batches.weight).backward()
    optimizer.step()
    numbers = batch["number"].tolist() if batches.weight else []
    with open(signs / "record", "a") as file:
        print(json.dumps([step, run.rank, numbers]), file=file, flush=True)
"""


@dataclass
class Outage:
    """The jobs that it hit, by name."""

    client: AsyncClient
    bucket: Bucket
    place: Path
    job_ids: dict[str, str] = field(default_factory=dict)
    meanwhile: dict[str, Json] = field(default_factory=dict)
    """Each job once it had waited for longer than ``DEADLINE_S``."""
    prometheus: str = ""
    survivor_pid: int = 0

    async def ends(self, name: str) -> Json:
        """Give a job its data back, and see it complete. One at a time, so that none lacks a processor."""
        self.bucket.come_back(name if name in (*FORMATS, "own", "elastic") else "late")
        return await completed(self.client, self.job_ids[name])


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def outage() -> AsyncIterator[Outage]:
    options = warm(nodes=2, slots=17, arguments=FLAGS, environ=CREDENTIALS)
    with scratch_directory() as place, bucket_server() as bucket:
        async with (
            LocalCluster(Path(place) / "c", **options) as cluster,
            cluster.client(timeout_s=60) as client,
        ):
            outage = Outage(client, bucket, Path(place))
            bucket.go_away(after=await _register(outage, bucket))
            await _submit(outage, cluster)
            for name, job_id in outage.job_ids.items():
                outage.meanwhile[name] = await _waited(cluster, client, job_id, DEADLINE_S + 2)
            await client.cancel(outage.job_ids["cancelled"])
            outage.meanwhile["cancelled"] = await client.wait(outage.job_ids["cancelled"], 60)
            outage.prometheus = await _scraped(cluster)
            yield outage


async def _register(outage: Outage, bucket: Bucket) -> dict[str, int]:
    """Returns how many chunks of each dataset come before the bucket goes away."""
    served = {}
    kinds = {name: name for name in FORMATS} | dict.fromkeys(("own", "elastic", "late"), "jsonl")
    for name, kind in kinds.items():
        directory = write_dataset(kind, outage.place / "data" / name, SAMPLES)
        if name not in FORMATS:  # nodes know a chunk by its contents
            for file in directory.iterdir():
                file.write_text(file.read_text().replace("says", name))
        version = await registered(outage.client, f"{name}-s3", bucket.put(directory))
        served[name] = 0 if name == "late" else version["chunks"] * 3 // 4
    return served


async def _submit(outage: Outage, cluster: LocalCluster) -> None:
    """One after the other, so that none is late for want of a processor."""
    client, signs = outage.client, outage.place
    options = {"inputs": "x", "targets": "label", "classes": 2}

    async def submitted(name: str) -> str:
        if name in FORMATS:
            return await recording(client, spec_for(f"{name}-s3"), signs / name, DIES_AT=DIES_AT)
        if name == "bereaved":
            return await recording(client, spec_for("late-s3"), signs / name)
        if name == "loader":
            spec = spec_for("late-s3", workers=1, entrypoint="tests.integration.recording:Loading")
            return await recording(client, spec, signs / name)
        if name == "hangs":
            return await recording(client, spec_for("late-s3"), signs / name, HANGS_AT=DIES_AT)
        if name == "own":
            return await script(client, OWN_LOOP, signs / name, dataset="own-s3")
        if name == "elastic":
            return await script(client, ELASTIC, signs / name, resources={"workers": 2})
        spec = spec_for("late-s3", workers=1, dataset_options=options)
        return str((await client.submit(spec))["job_id"])

    for name in ("own", "elastic", "late", "cancelled", "bereaved", "hangs", "loader", *FORMATS):
        outage.job_ids[name] = await submitted(name)
        job = await _waited(cluster, client, outage.job_ids[name], 0.3)
        if name == "bereaved":
            job = await until_status(cluster, client, job["job_id"], "RUNNING")
            outage.survivor_pid = job["workers"][0]["pid"]
            os.kill(job["workers"][1]["pid"], signal.SIGKILL)


async def _scraped(cluster: LocalCluster) -> str:
    async with aiohttp.ClientSession() as session, session.get(f"{cluster.urls[0]}/metrics") as got:
        return await got.text()


async def _waited(cluster: LocalCluster, client: AsyncClient, job_id: str, least_s: float) -> Json:
    def has_waited(job: Json) -> bool:
        assert not job["finished_at"], job["reason"]
        return any(one["data_waiting_s"] >= least_s for one in job["workers"])

    job: Json = await cluster.until(
        lambda: client.job(job_id), has_waited, f"a wait of {least_s} s", timeout_s=TIMEOUT_S
    )
    return job


@pytest.mark.parametrize("name", FORMATS)
async def test_after_the_outage_and_a_kill_a_job_has_the_bits_of_one_that_read_from_disk(
    outage: Outage, name: str
) -> None:
    client, place = outage.client, outage.place
    disturbed = await outage.ends(name)
    assert outage.meanwhile[name]["generation"] == 1 < disturbed["generation"]
    assert_each_once(steps_in(place / name), epochs=2)

    await registered(client, f"{name}-disk", place / "data" / name)
    job_id = await recording(client, spec_for(f"{name}-disk"), place / f"{name}-disk")
    assert bits(await completed(client, job_id)) == bits(disturbed)
    assert steps_in(place / f"{name}-disk") == steps_in(place / name)


@pytest.mark.parametrize(("name", "is_killed"), [("own", False), ("elastic", True)])
async def test_a_script_has_each_sample_once(outage: Outage, name: str, is_killed: bool) -> None:
    await outage.ends(name)
    assert outage.meanwhile[name]["generation"] == 1
    assert bool(await failures(outage.client, outage.job_ids[name])) == is_killed
    assert_each_once(steps_in(outage.place / name), epochs=2)


async def test_a_model_that_waits_for_its_first_sample_is_not_late(outage: Outage) -> None:
    assert outage.meanwhile["late"]["status"] == "STARTING"
    assert (await outage.ends("late"))["restarts"] == 0


async def test_the_wait_of_a_loader_s_process_is_its_worker_s(outage: Outage) -> None:
    assert (await outage.ends("loader"))["restarts"] == 0
    assert sum(await data_waits(outage.client, outage.job_ids["loader"])) > DEADLINE_S


async def test_a_rank_that_really_hangs_afterwards_is_found(outage: Outage) -> None:
    await outage.ends("hangs")
    reasons = await failures(outage.client, outage.job_ids["hangs"])
    assert ["worker 1 " in one and " hangs: " in one for one in reasons] == [True], reasons
    assert_each_once(steps_in(outage.place / "hangs"), epochs=2)


async def test_a_rank_that_waits_takes_part_in_a_recovery_at_once(outage: Outage) -> None:
    job = outage.meanwhile["bereaved"]
    assert (job["status"], job["generation"]) == ("RUNNING", 2), job["reason"]
    assert job["workers"][0]["pid"] == outage.survivor_pid
    await outage.ends("bereaved")
    assert_each_once(steps_in(outage.place / "bereaved"), epochs=2)


async def test_a_job_that_waits_can_be_cancelled(outage: Outage) -> None:
    assert outage.meanwhile["cancelled"]["status"] == "CANCELLED"


@pytest.mark.parametrize("name", ["jsonl", "own", "elastic"])
async def test_a_job_says_that_it_waits_and_afterwards_for_how_long(
    outage: Outage, name: str
) -> None:
    job = outage.meanwhile[name]
    assert " so far (rank " in JobProgress(job).facts()["data_wait"]
    assert any(f"s3://bucket/{name}" in one["data_problem"] for one in job["workers"])
    (line,) = (
        one
        for one in outage.prometheus.splitlines()
        if one.startswith("distroml_job_data_waiting_seconds{") and job["job_id"] in one
    )
    assert float(line.split()[-1]) > DEADLINE_S

    await outage.ends(name)
    assert sum(await data_waits(outage.client, job["job_id"])) > DEADLINE_S
