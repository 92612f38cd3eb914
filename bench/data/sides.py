"""Runs ``probe`` or ``costs`` as a standalone process or as the script of a job."""

from __future__ import annotations

import asyncio
import json
import os
import shlex
import shutil
import signal
import sys
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from bench.data.bucket import leading_to
from bench.data.loaders import CONVERTERS
from bench.data.workload import Scale, directory_of, files_of
from bench.ours import RUN_TIMEOUT_S
from bench.parts import Bench
from bench.processes import Broken, die_with_parent, tail, within
from bench.torchrun import ROOT
from distroml.client import AsyncClient

ENVIRON = {
    "PYTHONPATH": str(ROOT),
    "OMP_NUM_THREADS": "1",
    "HF_HUB_OFFLINE": "1",
    "HF_HUB_DISABLE_TELEMETRY": "1",
    "LITDATA_DISABLE_VERSION_CHECK": "1",
}
_RESULT = "result.json"


class Sides:
    """A launcher of probe processes, each with a new scratch directory for its caches and temporary files."""

    def __init__(
        self, bench: Bench[Scale], endpoint: str | None = None, module: str = "bench.data.probe"
    ) -> None:
        self._bench, self._module = bench, module
        self.environ = ENVIRON | (leading_to(endpoint) if endpoint else {})
        self.scratch = bench.directory / "scratch"

    async def files_of(self, kind: str) -> Path:
        """Return the directory with the samples in the given format, writing them first if necessary."""
        if kind not in CONVERTERS:
            return await files_of(self._bench, kind)
        directory = directory_of(self._bench, kind)
        if not directory.exists():
            self._bench.say(f"writing {self._bench.scale.corpus} as {kind}")
            corpus, staging = self._bench.scale.corpus, self._bench.directory / kind
            await self.of_peer("convert", kind=kind, corpus=corpus, directory=str(staging))
            directory.parent.mkdir(exist_ok=True)
            staging.rename(directory)
        return directory

    async def of_peer(self, function: str, **arguments: Any) -> Any:
        """Run a probe function in the baselines' environment and return its result."""
        return await self._alone(self._bench.scale.peers, {}, function, arguments)

    async def of_ours(self, environ: Mapping[str, str], function: str, **arguments: Any) -> Any:
        """Run a probe function in this environment, with extra variables, and return its result."""
        return await self._alone(sys.executable, environ, function, arguments)

    async def in_job(self, client: AsyncClient, function: str, **arguments: Any) -> Any:
        """Run a probe function as a new single-process job and return its result.

        Raises:
            Broken: the job did not complete.
        """
        with self._command(sys.executable, function, arguments) as command:
            spec = {"script": shlex.join(command), "standby": False, "max_restarts": 0}
            job = await client.wait((await client.submit(spec))["job_id"], RUN_TIMEOUT_S)
            if job["status"] != "COMPLETED":
                raise Broken(f"{function} {arguments} in a job is {job['status']}: {job['reason']}")
            return json.loads((self.scratch / _RESULT).read_text())

    async def _alone(
        self, python: str, environ: Mapping[str, str], function: str, arguments: dict[str, Any]
    ) -> Any:
        places = dict.fromkeys(("HOME", "TMPDIR", "DISTROML_CACHE_DIR"), str(self.scratch))
        log_path = self._bench.directory / "probe.log"
        with self._command(python, function, arguments) as command, log_path.open("wb") as log:
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=asyncio.subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                cwd=self.scratch,
                env={**os.environ, **self.environ, **places, **environ},
                start_new_session=True,
                preexec_fn=die_with_parent,
            )
            try:
                async with within(RUN_TIMEOUT_S, f"{function} {arguments}"):
                    await process.wait()
            finally:
                with suppress(ProcessLookupError):  # a library's children may outlive it
                    os.killpg(process.pid, signal.SIGKILL)
                await process.wait()
            if process.returncode:
                output = tail(log_path.read_text(errors="replace"))
                raise Broken(f"{function} {arguments} failed: {output.splitlines()[-1]}\n{output}")
            return json.loads((self.scratch / _RESULT).read_text())

    @contextmanager
    def _command(
        self, python: str, function: str, arguments: dict[str, Any]
    ) -> Iterator[list[str]]:
        self.scratch.mkdir()
        try:
            order = json.dumps([function, arguments, str(self.scratch / _RESULT)])
            yield [python, "-m", self._module, order]
        finally:
            shutil.rmtree(self.scratch)
