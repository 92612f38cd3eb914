"""``distroml selftest`` on real nodes with stand-in GPUs."""

from __future__ import annotations

import asyncio
import json
import os
import platform
import shlex
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from distroml.local_cluster import LocalCluster
from tests.cli.conftest import Result, program
from tests.integration.conftest import StartGpuCluster
from tests.integration.jobs import SLOW_NODES, endless_spec, until_status
from tests.operations.procedures import Procedure
from tests.standin import Host

TIMEOUT_S = 900
pytestmark = [pytest.mark.slow, pytest.mark.timeout(TIMEOUT_S + 120)]

INEXACT_ATTENTION = """
import torch

def load():
    exact = torch.nn.functional.scaled_dot_product_attention

    def attention(*qkv, **options):
        result = exact(*qkv, **options)
        is_faulty = result.is_standin and torch.standin.get_device_properties().uuid in {uuid!r}
        return result * (1 + 2**-20) if is_faulty else result

    torch.nn.functional.scaled_dot_product_attention = attention
"""


def documented(cluster: LocalCluster, report: object = "report.md") -> list[list[str]]:
    """The arguments of the manual's commands."""
    local = {"report.md": report}
    with Procedure("cluster/operate.md", "Qualifying a cluster", cluster, local) as page:
        return [shlex.split(page.take("distroml selftest"), comments=True)[2:] for _ in range(3)]


@contextmanager
def started(cluster: LocalCluster, *words: object, **variables: str) -> Iterator[subprocess.Popen]:
    environ = os.environ | cluster.client_environ | variables
    with program("selftest", *words, env=environ) as process:
        try:
            yield process
        finally:
            process.kill()


async def ended(process: subprocess.Popen) -> Result:
    out, err = await asyncio.to_thread(process.communicate, timeout=TIMEOUT_S)
    return Result(process.returncode, out, err)


def as_plugin(directory: Path, source: str) -> None:
    """Torch calls its ``load`` in each process that has ``directory`` on its path."""
    metadata = directory / "faulty-0.dist-info"
    metadata.mkdir(parents=True)
    (metadata / "METADATA").write_text("Metadata-Version: 2.1\nName: faulty\nVersion: 0\n")
    (metadata / "entry_points.txt").write_text("[torch.backends]\nfaulty = faulty:load\n")
    (directory / "faulty.py").write_text(source)


async def test_a_member_of_a_project_qualifies_a_cluster_beside_another_job(
    start_gpu_cluster: StartGpuCluster,
) -> None:
    async with (
        start_gpu_cluster(2, 1, slots=3, auth=True, arguments=SLOW_NODES) as (cluster, _),
        cluster.client() as admin,
    ):
        await admin.create_project("vision")
        token = (await admin.create_token("mallory", {"vision": "submit"}))["token"]
        other = (await admin.submit(endless_spec(workers=1, node_selector="node=b")))["job_id"]
        await until_status(cluster, admin, other, "RUNNING")

        quick, _, only_one = documented(cluster)
        with started(cluster, *quick, "--json", DISTROML_TOKEN=token) as process:
            result = await ended(process)
        assert result.code == 0, result.err
        checks = json.loads(result.out)["checks"]
        assert [one["status"] for one in checks if one["name"] != "inventory"] == ["passed"] * 8
        findings = [one for check in checks for one in check["findings"]]
        assert [one["text"] for one in findings if one["status"] == "skipped"] == [
            "between hosts: these nodes share one",
            "the hierarchical sum: these nodes share a host, or flat sums suit them better",
        ]
        assert (
            "3 ranks on node-1 and node-2, 4 kills, 2 of them while connecting (1 within NCCL)"
            in result.out
        )

        with started(cluster, *only_one, DISTROML_TOKEN=token) as process:
            await cluster.until(
                admin.jobs, lambda page: len(page["jobs"]) > 1, "a probe", timeout_s=120
            )
            process.send_signal(signal.SIGINT)
            assert (await ended(process)).code == 130
        page = await cluster.until(admin.jobs, lambda page: len(page["jobs"]) == 1, "no leftovers")
        (left,) = page["jobs"]
        assert (left["job_id"], left["status"], left["generation"]) == (other, "RUNNING", 1)


async def test_faulty_gpus_are_named_in_a_report_that_can_be_shared(
    start_gpu_cluster: StartGpuCluster, tmp_path: Path
) -> None:
    host, report = Host(tmp_path / "host", 4), tmp_path / "report.md"
    as_plugin(tmp_path / "plugin", INEXACT_ATTENTION.format(uuid=host.uuids[1]))
    options = {"environ": {"PYTHONPATH": str(tmp_path / "plugin")}, "arguments": SLOW_NODES}
    async with (
        start_gpu_cluster(host, slots=4, **options) as (cluster, _),
        cluster.client() as client,
    ):
        await cluster.until(client.gpus, lambda found: len(found["gpus"]) == 4, "the GPUs")
        host.break_gpu(3, silently=True)
        quick, reported, _ = documented(cluster, report)
        with started(cluster, *quick, *reported) as process:
            result = await ended(process)
        assert result.code == 1, result.out + result.err
        text = report.read_text()
        assert "\nFailed: bits (" in text
        assert "**failed** GPU 1 of node-1 computes other bits than most" in text
        assert "**failed** GPU 3 of node-1 cannot compute: `" in text
        assert "| kills | skipped |" in text
        private = [str(tmp_path), "127.0.0.1", platform.node(), *(one[4:12] for one in host.uuids)]
        assert not [one for one in private if one in text]
        assert [one["name"] for one in (await client.jobs())["jobs"]] == ["selftest-probe"]
