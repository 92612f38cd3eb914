"""Runs a script of `code`, under torchrun or as a job, and reads what its probe reports."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from importlib import metadata
from pathlib import Path
from typing import Any, NamedTuple

from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from tests.integration.jobs import SLOW_NODES
from tests.suite.references import Digests, file_for, kept

CODE = Path(__file__).with_name("code")
RANKS = 2
PATIENCE_S = 300.0
"""Some frameworks take ten seconds of CPU time to import, in each process."""
PATIENT = ["--hang-floor-ms", "600000", *SLOW_NODES]
"""Flags of nodes: a script that waits for the test does not hang, and a node on a busy machine is not lost."""
ENVIRONMENT = {"HF_HUB_OFFLINE": "1", "CUDA_VISIBLE_DEVICES": "", "OMP_NUM_THREADS": "1"}


class Report(NamedTuple):
    pid: int
    steps: int
    weights: str


def reports_in(output: str) -> list[Report]:
    found = re.findall(r"probe: process (\d+) took (\d+) steps to weights (\w{64})", output)
    return [Report(int(pid), int(steps), weights) for pid, steps, weights in found]


def torchrun(directory: Path, *command: str) -> str:
    """What an undisturbed run prints."""
    launcher = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={RANKS}"]
    with subprocess.Popen(
        [*launcher, "--standalone", "--local-addr=127.0.0.1", *command],
        cwd=directory,
        env=os.environ | ENVIRONMENT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        errors="replace",
    ) as process:
        try:
            return process.communicate(timeout=PATIENCE_S)[0]
        finally:
            process.terminate()  # after SIGKILL its ranks would live on


async def weights_under_torchrun(script: str, directory: Path) -> str:
    async def compute() -> Digests:
        output = await asyncio.to_thread(torchrun, shutil.copytree(CODE, directory), script)
        weights = {report.weights for report in reports_in(output)}
        assert len(weights) == 1, output
        return {script: weights.pop()}

    return (await kept(file_for(script, *_inputs()), compute))[script]


def _inputs() -> list[str]:
    """The scripts, how they are started, and the versions of all packages."""
    sources = [file.read_text() for file in (Path(__file__), *sorted(CODE.glob("*.py")))]
    return sources + sorted({f"{one.name} {one.version}" for one in metadata.distributions()})


@dataclass
class Run:
    """A job; if its script has the probe, that waits in the middle of the first attempt."""

    cluster: LocalCluster
    client: AsyncClient
    job_id: str
    gate: Path

    @classmethod
    async def submit(
        cls,
        cluster: LocalCluster,
        client: AsyncClient,
        script: str,
        code: Path = CODE,
        **fields: Any,
    ) -> Run:
        gate = cluster.directory / "gate"
        spec = {
            "script": f"python {script}",
            "code": await client.upload_code(code),
            "resources": {"workers": RANKS},
            "env": {**ENVIRONMENT, "GATE": str(gate)},
        }
        return cls(cluster, client, (await client.submit(spec | fields))["job_id"], gate)

    async def until_printed(self, pattern: str, times: int = 1) -> None:
        await self._until(
            self.output, lambda text: len(re.findall(pattern, text)) >= times, pattern
        )

    async def until_kept(self, *saved: str) -> None:
        await self._until(self.files, lambda paths: paths >= set(saved), f"the files {saved}")

    async def standby_pids(self) -> set[int]:
        def ready(workers: list[dict[str, Any]]) -> bool:
            return sum(bool(one["standby"] and one["standby"]["ready"]) for one in workers) == RANKS

        workers = await self._until(self.workers, ready, "standby processes")
        return {worker["standby"]["pid"] for worker in workers}

    async def kill_a_rank(self) -> None:
        os.kill((await self.workers())[1]["pid"], signal.SIGKILL)

    async def kill_in_the_next_save(self) -> None:
        self.gate.touch()

    async def reports(self) -> list[Report]:
        """Wait for the job to complete, and return the reports of all ranks."""
        job = await self.client.wait(self.job_id, PATIENCE_S)
        assert job["status"] == "COMPLETED", (job["error"], await self.output())
        text = await self._until(
            self.output, lambda text: len(reports_in(text)) >= RANKS, "reports"
        )
        return reports_in(text)

    async def until_loss_at(self, step: int) -> None:
        await self.cluster.until(
            lambda: self.client.metrics(self.job_id, name="loss"),
            lambda answer: any(series["steps"][-1:] == [step] for series in answer["series"]),
            f"the last loss to be that of step {step}",
        )

    async def workers(self) -> list[dict[str, Any]]:
        job = await self.client.job(self.job_id)
        return sorted(job["workers"], key=lambda worker: worker["rank"])

    async def files(self) -> set[str]:
        return {file["path"] for file in (await self.client.files(self.job_id))["files"]}

    async def output(self) -> str:
        answer = await self.client.logs(self.job_id, tail=1000)
        return "\n".join(line["line"] for line in answer["lines"])

    async def _until(
        self, ask: Callable[[], Awaitable[Any]], holds: Callable[[Any], bool], what: str
    ) -> Any:
        async def unless_failed() -> Any:
            job = await self.client.job(self.job_id)
            assert job["status"] != "FAILED", (job["error"], await self.output())
            return await ask()

        return await self.cluster.until(unless_failed, holds, what, timeout_s=PATIENCE_S)
