"""The command line, a node without slots, and the workers of scripts need none of the large packages that training needs."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from pathlib import Path

import pytest

from distroml.common.missing_packages import FOR_TRAINING
from distroml.local_cluster import LocalCluster

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parent.parent
PROGRAM = """
import sys
from distroml.cli.main import run
url, *lines = sys.argv[1:]
sys.exit(max(run(["--url", url, *line.split()]) for line in lines))
"""
"""Several calls of ``distroml`` in one process."""


@pytest.fixture
def environ(tmp_path: Path) -> dict[str, str]:
    """Return an environment in which the training packages are missing, as with only ``distroml-client`` installed."""
    for name in FOR_TRAINING:
        text = f"raise ModuleNotFoundError(\"No module named '{name}'\", name='{name}')\n"
        (tmp_path / f"{name}.py").write_text(f"open({str(tmp_path / 'asked')!r}, 'a')\n{text}")
    return {**os.environ, "PYTHONPATH": f"{tmp_path}:{ROOT}"}


async def test_client_and_node_without_slots_import_no_training_library(
    tmp_path: Path, environ: dict[str, str]
) -> None:
    async with LocalCluster(tmp_path / "n", nodes=1, slots=0, environ=environ) as cluster:
        lines = ("submit examples/digits.json", "jobs", "job digits", "nodes", "spec")
        done = await asyncio.to_thread(_run, PROGRAM, *cluster.urls, *lines, environ=environ)
    assert done.returncode == 0, done.stderr
    assert not (tmp_path / "asked").exists()


async def test_node_with_slots_starts_without_torch_and_reports_it_missing(
    tmp_path: Path, environ: dict[str, str]
) -> None:
    told = "torch is not installed: pip install . in DistroML's repository"
    async with (
        LocalCluster(tmp_path / "n", nodes=1, slots=1, environ=environ) as cluster,
        cluster.client() as client,
    ):
        await cluster.until(
            client.nodes,
            lambda page: page["nodes"][0]["unfit_for_adapters"] == told,
            "the node to say why",
        )


async def test_scripts_only_node_runs_a_script_without_training_libraries(
    tmp_path: Path, environ: dict[str, str]
) -> None:
    environ["DISTROML_SCRIPTS_ONLY"] = "true"
    async with (
        LocalCluster(tmp_path / "n", nodes=1, slots=1, environ=environ) as cluster,
        cluster.client() as client,
    ):
        job_id = (await client.submit({"script": "echo step 1 loss 0.5"}))["job_id"]
        await cluster.until(
            lambda: client.job(job_id), lambda job: job["status"] == "COMPLETED", "the job to end"
        )
    assert not (tmp_path / "asked").exists()


def test_an_adapter_says_what_is_missing(environ: dict[str, str]) -> None:
    done = _run("from distroml import FrameworkAdapter", environ=environ)
    assert (
        "distroml.FrameworkAdapter: torch is not installed: pip install . in DistroML's repository"
        in done.stderr
    )


def _run(
    program: str, *arguments: str, environ: dict[str, str]
) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-c", program, *arguments]
    return subprocess.run(
        command, cwd=ROOT, env=environ, capture_output=True, text=True, timeout=120
    )
