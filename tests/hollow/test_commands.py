"""``distroml drill`` and ``distroml selftest`` run on hollow GPUs."""

import asyncio
import json
import os
import subprocess

import pytest
from msgspec.structs import replace

from distroml.sdk.selftest.checks import Selftest, in_place, inventory, scripts
from distroml.sdk.selftest.jobs import Jobs
from tests.hollow import Host, Network
from tests.hollow.building import python
from tests.hollow.clusters import cluster_with

TIMEOUT_S = 1200
pytestmark = [pytest.mark.slow, pytest.mark.frameworks, pytest.mark.timeout(TIMEOUT_S + 120)]

PROGRAM = """
import torch
from accelerate import Accelerator

import distroml

accelerator = Accelerator()
assert accelerator.device.type == "cuda"
model = torch.nn.Linear(8, 8)
for parameter in model.parameters():
    torch.nn.init.zeros_(parameter)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
batches = torch.utils.data.DataLoader(torch.zeros(40, 8))
model, optimizer, batches = accelerator.prepare(model, optimizer, batches)
for epoch in distroml.epochs(1):
    for inputs in batches:
        accelerator.backward(model(inputs).sum())
        optimizer.step()
        optimizer.zero_grad()
"""


def distroml(*words, env, **options):
    """Run a command of the CUDA build, and return its exit code, its report and its other output."""
    done = subprocess.run(
        [python(), "-m", "distroml.cli.main", words[0], "--json", *words[1:]],
        env=os.environ | env,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_S,
        **options,
    )
    assert done.stdout, done.stderr
    return done.returncode, json.loads(done.stdout), done.stderr


@pytest.mark.integration("kill")
@pytest.mark.parametrize(
    "options", [pytest.param([], id="kill"), pytest.param(["--lose-node"], id="lose-node")]
)
def test_a_drill_uses_the_gpus_and_recovers_in_place(tmp_path, options):
    host = Host(tmp_path / "host", 4, Network(tmp_path / "network"))
    (code := tmp_path / "code").mkdir()
    (code / "train.py").write_text(PROGRAM)
    words = ["--steps=4", f"--logs={tmp_path}/logs", *options, "--", "python", "train.py"]
    exit_code, report, told = distroml("drill", *words, env=host.environ(), cwd=code)
    assert (exit_code, report["verdict"]) == (0, "recovered"), told
    assert (report["recovery"]["kind"], report["recovery"]["steps_lost"]) == ("in_place", 0)
    assert host.network.calls("abort")


@pytest.mark.integration
async def test_the_selftest_rejects_gpus_that_compute_nothing(tmp_path):
    async with cluster_with(tmp_path, 2) as (cluster, hosts):
        hosts["a"].break_gpu(1, silently=True)
        code, report, told = await asyncio.to_thread(
            distroml, "selftest", "--quick", env=cluster.client_environ
        )
    checks = {check["name"]: check for check in report["checks"]}
    assert (code, checks.pop("inventory")["status"]) in ((1, "passed"), (1, "warning")), told
    wrong, broken = sorted(checks.pop("bits")["findings"], key=lambda finding: finding["text"])
    assert wrong["text"].startswith("GPU 0 of node-1 has wrong results: matmul"), told
    assert broken["text"] == "GPU 1 of node-1 cannot compute"
    assert "uncorrectable ECC error" in broken["error"]
    assert {check["status"] for check in checks.values()} == {"skipped"}


async def test_the_scripts_of_the_selftest_recover(tmp_path):
    """The command skips these checks on hollow GPUs, so the test runs them as if the probes had found no wrong value.

    The checks with adapters start from random weights, and so fail as they should.
    """
    async with cluster_with(tmp_path, 1, 1) as (cluster, _), cluster.client() as client:
        nodes, gpus = (await client.nodes())["nodes"], await client.gpus()
        test = Selftest(client, Jobs(client, None), True, nodes, gpus)
        assert "failed" not in [finding.status async for finding in inventory(test)]
        test.devices = [
            replace(device, probe=replace(device.probe, errors={})) for device in test.devices
        ]
        findings = [finding for check in (in_place, scripts) async for finding in check(test)]
    assert [finding.status for finding in findings] == ["passed"] * 3, findings
