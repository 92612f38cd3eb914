"""The example of ``distroml.elastic`` on real nodes, one of which is lost, beside the same under torchrun."""

import asyncio
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.local_cluster import LocalCluster, free_ports
from tests.integration.jobs import SLOW_NODES, until_status
from tests.warm.client import ROOT, warm

pytestmark = pytest.mark.slow

TIMEOUT_S = 240
LOOP = "    for step in run.steps(STEPS):\n"
HOLDS_UNTIL_A_FAILURE = """\
        if step == 19 and run.rank == 1 and "hold" in sys.argv:
            os.makedirs("checkpoint-19", exist_ok=True)
            torch.save(model.state_dict(), "checkpoint-19/model.pt")
        while step == 20 and run.generation == 1 and "hold" in sys.argv and not run.interrupted:
            time.sleep(0.05)
"""


def shortened_example() -> str:
    source = (ROOT / "examples/elastic.py").read_text().replace("STEPS = 1000", "STEPS = 40")
    assert LOOP in source
    return "import os, sys, time\n" + source.replace(LOOP, LOOP + HOLDS_UNTIL_A_FAILURE)


def under_torchrun(folder: Path) -> str:
    place = ["--master-addr=127.0.0.1", f"--master-port={free_ports(1)[0]}", "--nproc-per-node=2"]
    command = [sys.executable, "-m", "torch.distributed.run", *place, "train.py"]
    return subprocess.check_output(command, cwd=folder, text=True, timeout=TIMEOUT_S).splitlines()[
        -1
    ]


@pytest.mark.timeout(3 * TIMEOUT_S)
async def test_the_node_of_rank_0_is_lost_and_no_step(tmp_path):
    (folder := tmp_path / "code").mkdir()
    (folder / "train.py").write_text(shortened_example())
    expected = await asyncio.to_thread(under_torchrun, folder)
    assert expected.startswith("accuracy")
    async with (
        LocalCluster(
            tmp_path / "cluster", **warm(nodes=3, slots=1, arguments=SLOW_NODES)
        ) as cluster,
        cluster.client() as client,
    ):
        spec = {"script": "python train.py hold", "resources": {"workers": 2}, "standby": False}
        job_id = (await client.submit(spec | {"code": await client.upload_code(folder)}))["job_id"]
        job = await cluster.until(
            lambda: client.job(job_id),
            lambda job: [worker["step"] for worker in job["workers"]] == [20, 20],
            "both ranks to complete 20 steps",
            timeout_s=TIMEOUT_S,
        )
        cluster.nodes[job["workers"][0]["node"]].power_off()
        await until_status(cluster, client, job_id, "COMPLETED", timeout_s=TIMEOUT_S)

        async def lines():
            return "\n".join(entry["line"] for entry in (await client.logs(job_id))["lines"])

        said = await cluster.until(lines, lambda said: "accuracy" in said, "the last line")
        assert expected in said
        assert "rank 0 resumes after step 20, from rank " in said
        kept = [file["path"] for file in (await client.files(job_id))["files"]]
        assert "checkpoint-19/model.pt" in kept, "a survivor wrote it, and will not write it again"


RARELY_COPIED = """\
import os, torch, distroml

torch.manual_seed(0)
model = torch.nn.Linear(200, 200)
optimizer = torch.optim.Adam(model.parameters())
run = distroml.elastic(model, optimizer, copy_every=5, save_every=100)
for step in run.steps(12):
    model(torch.randn(4, 200) + run.rank).square().mean().backward()
    optimizer.step()
    optimizer.zero_grad()
    run.mean(0)
    if (step, run.rank, run.generation) == (int(os.environ["FATAL_STEP"]), 0, 1):
        os.kill(os.getpid(), 9)
print("weights", model.weight.double().sum().item())
"""


@pytest.mark.timeout(3 * TIMEOUT_S)
async def test_going_back_to_the_last_copy_counts_as_one_restart(tmp_path):
    (folder := tmp_path / "code").mkdir()
    (folder / "train.py").write_text(RARELY_COPIED)
    cluster = LocalCluster(tmp_path / "cluster", **warm(nodes=1, slots=3, arguments=SLOW_NODES))
    async with cluster, cluster.client() as client:
        spec = {"script": "python train.py", "resources": {"workers": 3}, "standby": False}
        spec |= {"code": await client.upload_code(folder), "max_restarts": 1}

        async def log_of(fatal_step):
            job_id = (await client.submit(spec | {"env": {"FATAL_STEP": fatal_step}}))["job_id"]
            await until_status(cluster, client, job_id, "COMPLETED", timeout_s=TIMEOUT_S)
            log = await cluster.until(
                lambda: client.logs(job_id), lambda log: "weights" in str(log), "the last line"
            )
            return [entry["line"] for entry in log["lines"]]

        calm, killed = await log_of("-1"), await log_of("8")
        assert any("resumes after step 5," in line for line in killed)
        assert len({line for line in calm + killed if line.startswith("weights")}) == 1
