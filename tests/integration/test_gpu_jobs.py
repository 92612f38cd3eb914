"""Jobs on real nodes with stand-in GPUs: each has its own, also after kills and drains."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from distroml.client.submission import Submission
from distroml.spec.gpus import NO_GPUS_ASKED
from tests.integration.conftest import StartGpuCluster
from tests.integration.jobs import SLOW_NODES, UNHURRIED, long_spec, until_status, until_step

pytestmark = pytest.mark.slow

PLAIN = """
import os, sys, time
rank, start = os.environ["LOCAL_RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
print(f"start {start} rank {rank} sees [{os.environ.get('CUDA_VISIBLE_DEVICES', 'all')}]")
while not os.path.exists(sys.argv[1]):
    time.sleep(0.05)
"""
ELASTIC = """
import os, sys, time
import torch
import distroml

device = torch.device("standin", int(os.environ["LOCAL_RANK"]))
torch.accelerator.set_device_index(device)
print(f"pid {os.getpid()} has GPU-{torch.standin.get_device_properties(device).uuid}")
model = torch.nn.Linear(2, 1).to(device)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
run = distroml.elastic(model, optimizer)
for step in run.steps(30):
    optimizer.zero_grad()
    model(torch.ones(2, device=device)).sum().backward()
    optimizer.step()
    while step == 10 and run.generation == 1 and not run.interrupted:
        time.sleep(0.05)
"""


async def said(cluster, client, job_id: str, pattern: str, count: int) -> list[str]:
    """The first ``count`` matches in the job's logs, once there are so many."""

    async def find() -> list[str]:
        return re.findall(pattern, str(await client.logs(job_id)))

    found = await cluster.until(find, lambda found: len(found) >= count, pattern, timeout_s=120)
    return found[:count]


async def script(client, directory: Path, source: str, **resources: int) -> str:
    (directory / "code").mkdir(exist_ok=True)
    (directory / "code/train.py").write_text(source)
    code = await client.upload_code(directory / "code")
    spec = {"script": f"python train.py {directory}/end", "code": code, "resources": resources}
    return (await client.submit(spec | {"max_restarts": 10, "standby": source is PLAIN}))["job_id"]


async def test_scripts_side_by_side_keep_their_own_gpus_over_kills_and_a_drain(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    async with (
        start_gpu_cluster(4, slots=5, arguments=SLOW_NODES) as (cluster, hosts),
        cluster.client() as client,
    ):
        first, second, third, fourth = hosts["a"].uuids

        async def sees(job_id: str, start: int, ranks: int) -> set[str]:
            pattern = rf"start {start} rank \d sees \[(.*?)\]"
            return set(await said(cluster, client, job_id, pattern, ranks))

        pair = await script(client, tmp_path, PLAIN, workers=2, gpus_per_worker=1)
        single = await script(client, tmp_path, PLAIN, workers=1, gpus_per_worker=1)
        assert await sees(pair, 0, 2) == {f"{first},{second}"}
        assert await sees(single, 0, 1) == {third}
        for resources, notes in (({}, [NO_GPUS_ASKED]), ({"gpus_per_worker": 0}, [])):
            submission = Submission({"script": "python train.py", "resources": resources}, None)
            assert await submission.notes_on_gpus(client) == notes
        unasked = await script(client, tmp_path, PLAIN, workers=1)
        assert await sees(unasked, 0, 1) == {fourth}
        await said(cluster, client, unasked, "asks for no GPU, and sees 1 of the 4 of node a", 1)

        for start, victim in enumerate(("pid", "worker_pid"), 1):
            await until_status(cluster, client, pair, "RUNNING")
            workers = (await until_step(cluster, client, pair, 0))["workers"]
            os.kill(workers[1][victim], signal.SIGKILL)
            assert await sees(pair, start, 2) == {f"{first},{second}"}

        await client.drain_gpu("a", first)
        assert await sees(pair, 3, 2) == {f"{second},{fourth}"}
        (tmp_path / "end").touch()
        for job_id, restarts in ((pair, 2), (single, 0), (unasked, 0)):
            job = await until_status(cluster, client, job_id, "COMPLETED", "FAILED")
            assert (job["status"], job["restarts"]) == ("COMPLETED", restarts), job["reason"]


async def test_an_elastic_survivor_keeps_its_gpu_when_its_neighbour_gets_another(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    async with (
        start_gpu_cluster(3, slots=3, arguments=SLOW_NODES) as (cluster, hosts),
        cluster.client() as client,
    ):
        first, second, third = hosts["a"].uuids
        job_id = await script(client, tmp_path, ELASTIC, workers=2, gpus_per_worker=1)
        job = await until_step(cluster, client, job_id, 10, timeout_s=120)
        assert set(await said(cluster, client, job_id, r"has (GPU-[\w-]+)", 2)) == {first, second}
        # With no GPU to move to, the rank stays on its drained one until it is killed.
        other = await script(client, tmp_path, PLAIN, workers=1, gpus_per_worker=1)
        await until_status(cluster, client, other, "RUNNING")
        await client.drain_gpu("a", first)
        os.kill(job["workers"][0]["worker_pid"], signal.SIGKILL)
        await until_status(cluster, client, job_id, "RECOVERING")
        await client.cancel(other)
        done = await until_status(cluster, client, job_id, "COMPLETED", "FAILED", timeout_s=120)
        assert done["status"] == "COMPLETED", done["reason"]
        started = re.findall(r"has (GPU-[\w-]+)", str(await client.logs(job_id)))
        assert sorted(started) == sorted([first, second, third])


async def test_an_adapter_keeps_its_bits_over_a_kill_and_leaves_a_drained_gpu_without_losing_a_step(
    start_gpu_cluster: StartGpuCluster,
) -> None:
    spec = long_spec(steps=200, entrypoint=UNHURRIED, checkpointing={"enabled": False})
    spec["resources"] = {"workers": 2, "gpus_per_worker": 1}
    async with (
        start_gpu_cluster(3, slots=2, arguments=SLOW_NODES) as (cluster, _),
        cluster.client() as client,
    ):
        job_id = (await client.submit(spec))["job_id"]
        before = (await until_step(cluster, client, job_id, 5, timeout_s=120))["workers"]
        os.kill(before[1]["pid"], signal.SIGKILL)
        await cluster.until(
            lambda: client.job(job_id),
            lambda job: (job["generation"], job["status"]) == (2, "RUNNING"),
            "the recovery",
            timeout_s=120,
        )
        await client.drain_gpu("a", 0)
        done = await until_status(cluster, client, job_id, "COMPLETED", "FAILED", timeout_s=180)
        assert done["status"] == "COMPLETED", done["reason"]
        assert (done["generation"], done["restarts"]) == (3, 1)
        assert len((await client.incidents(job_id))["incidents"]) == 1
        undisturbed = await client.wait((await client.submit(spec))["job_id"], timeout_s=180)
        assert done["result"]["state_digest"] == undisturbed["result"]["state_digest"]
