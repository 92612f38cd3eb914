"""Runs a program on two ranks, under torchrun or as a job on real nodes."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable
from importlib import metadata
from pathlib import Path
from typing import Any
from unittest import mock

from huggingface_hub import snapshot_download

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from tests.programs import llama_factory
from tests.programs.catalog import Program
from tests.programs.outputs import described
from tests.scripts.runs import ENVIRONMENT, PATIENCE_S, RANKS, torchrun
from tests.suite.references import Digests, file_for, kept
from tests.warm.client import ROOT

HERE = Path(__file__).parent
REPORT_TIMEOUT_S = 60.0
_MODEL_FILES = ["*.json", "*.txt", "model.safetensors"]


def _prepare(program: Program, folder: Path) -> dict[str, str]:
    """Make the program's folder, and return its variables. With these it finds its model in the cache, and asks no server."""
    shutil.copytree(HERE / "code", folder)
    (folder / "data").mkdir()
    program.write_data(folder / "data")
    return ENVIRONMENT | {
        "HF_DATASETS_CACHE": f"{folder}.cache",
        "HF_HUB_DISABLE_TELEMETRY": "1",
        "PYTHONHASHSEED": "0",
        # In a shared folder, the lock of an interrupted build would stop every later one.
        "TORCH_EXTENSIONS_DIR": f"{folder}.extensions",
        **dict(program.variables),
    }


def _with_path(variables: dict[str, str], *first: Path) -> dict[str, str]:
    paths = filter(None, [*map(str, first), variables.get("PYTHONPATH")])
    return variables | {"PYTHONPATH": os.pathsep.join(paths)}


def _download(model: str) -> str:
    """Get a model into the cache, and return its revision."""
    folder = snapshot_download(model, allow_patterns=_MODEL_FILES, ignore_patterns="coreml/*")
    return Path(folder).name


def _packages_of(program: Program) -> list[str]:
    """Return the name and version of each package that the program can import."""
    own = dict(program.variables).get("PYTHONPATH")
    found = metadata.distributions(path=[own, *sys.path] if own else sys.path)
    return sorted({f"{one.name} {one.version}" for one in found})


def _launch(program: Program, folder: Path, arguments: list[str]) -> str:
    """Run the program under torchrun, which a tool starts by itself, and return what it prints."""
    if not program.own_launcher:
        return torchrun(folder, *arguments)
    line = program.own_launcher.format(command=shlex.join(arguments), ranks=RANKS)
    path = [Path(sys.executable).parent, llama_factory.PACKAGES / "bin", os.environ["PATH"]]
    # Unlike the timeout of subprocess, this program also ends the tool's torchrun.
    ended = subprocess.run(
        ["timeout", str(PATIENCE_S), *shlex.split(line)],
        cwd=folder,
        env=os.environ | {"PATH": os.pathsep.join(map(str, path))},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
        check=False,
    )
    assert ended.returncode == 0, ended.stdout
    return ended.stdout


async def under_torchrun(program: Program, folder: Path) -> Digests:
    """Download the program's model, and describe what it leaves under torchrun."""
    arguments = program.arguments(nodes=1, ranks_per_node=RANKS)
    await asyncio.to_thread(program.install)

    async def compute() -> Digests:
        variables = _with_path(_prepare(program, folder), HERE / "reference", ROOT)
        with mock.patch.dict(os.environ, variables):
            try:
                output = await asyncio.to_thread(_launch, program, folder, arguments)
            except subprocess.TimeoutExpired as error:
                error.add_note((error.output or b"").decode(errors="replace"))
                raise
        assert "ChildFailedError" not in output, output
        return described(folder / "out")

    sources = [HERE / "samples.py", HERE / "outputs.py", *sorted(HERE.glob("code/*.*"))]
    revision = _download(program.model) if program.model else ""
    inputs = [*arguments, *map("=".join, program.variables), revision, *_packages_of(program)]
    inputs += (one.read_text() for one in sources)
    return await kept(file_for("program", *inputs), compute)


def with_holds(program: Program, folder: Path, holds: dict[int, int]) -> dict[str, str]:
    """Make the program's folder ``code``, and return its variables.

    ``holds`` has the step after which the first process of a rank waits to be killed.
    """
    variables = _prepare(program, folder / "code")
    for rank, step in holds.items():
        (folder / f"{rank}-{step}").touch()
    return _with_path(variables, HERE / "probe") | {"HOLDS": str(folder)} if holds else variables


class Job:
    """A program as a job that recovers in place, with each rank on a node of its own."""

    def __init__(self, cluster: LocalCluster, client: AsyncClient, folder: Path) -> None:
        self.cluster, self.client, self._folder, self.id = cluster, client, folder, ""

    async def submit(self, program: Program, holds: dict[int, int], **more: str) -> None:
        """Start the job, as ``with_holds`` prepares it."""
        variables, code = with_holds(program, self._folder, holds) | more, self._folder / "code"
        words = program.arguments(nodes=RANKS, ranks_per_node=1)
        spec = {
            "script": shlex.join(words if program.own_launcher else ["python", *words]),
            "code": await self.client.upload_code(code),
            "resources": {"workers": RANKS},
            "in_place": True,
            "standby": False,
            "env": variables,
        }
        self.id = (await self.client.submit(spec))["job_id"]

    async def until(self, holds: Callable[[Any], object], what: str) -> Any:
        """Wait until the job's document meets a condition, and return it."""
        job = await self.cluster.until(
            lambda: self.client.job(self.id),
            lambda job: holds(job) or job["finished_at"] is not None,
            what,
            timeout_s=PATIENCE_S,
        )
        assert holds(job), f"{job['reason']}\n{await self.log()}"
        return job

    async def held(self, rank: int) -> int:
        """Wait until a rank has come to its hold, and return its pid."""
        pattern = f"{rank}-*.*"
        await self.until(lambda _: any(self._folder.glob(pattern)), f"rank {rank} to be held")
        return int(next(self._folder.glob(pattern)).suffix[1:])

    async def until_protected(self) -> None:
        """Wait until the job announces that a failure would cost no step."""

        async def protection() -> Any:
            return (await self.client.job(self.id))["protection"]

        await self.cluster.until(
            protection,
            lambda found: found is not None and found["loses"] == "no_step",
            "the job to announce that a failure would cost no step",
            timeout_s=REPORT_TIMEOUT_S,
        )

    async def log(self) -> str:
        lines = (await self.client.logs(self.id, tail=2000))["lines"]
        return "\n".join(one["line"] for one in lines)

    async def output(self) -> Digests:
        """Wait until the job has completed, and describe what it has left."""
        await self.until(lambda job: job["status"] == "COMPLETED", "the job to complete")
        for file in (await self.client.files(self.id))["files"]:
            if file["path"].startswith("out/"):
                (target := self._folder / file["path"]).parent.mkdir(parents=True, exist_ok=True)
                await self.client.download_file(self.id, file["path"], target)
        return described(self._folder / "out")
