"""The torchrun baseline: ``bench.torchrun_ddp`` under ``torchrun --standalone``."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from typing import IO, Any

import msgspec

from bench.processes import Broken, die_with_parent, kill_tree, tail, within
from bench.workloads import STEPS_BEFORE_KILL, VICTIM_RANK, TrainedRun
from distroml.spec import JobSpec

ROOT = Path(__file__).resolve().parent.parent
DDP_MODULE = "bench.torchrun_ddp"
FIRST_STEP_TIMEOUT_S = 60.0
RUN_TIMEOUT_S = 300.0
RECOVERY_TIMEOUT_S = 60.0
"""The longest wait for the baseline to recover. A slower recovery is recorded as this value."""
MAX_RESTARTS = 10_000
MONITOR_INTERVAL_S = 0.02
"""How often torchrun polls its ranks. Its default is 0.1."""
KILL_TIMEOUT_S = 10.0
MAX_LINE_BYTES = 64 * 1024

Event = dict[str, Any]


class Torchrun:
    """A running torchrun and the events that its ranks print."""

    def __init__(self, process: asyncio.subprocess.Process, errors: IO[bytes]) -> None:
        self._process, self._errors = process, errors

    @property
    def pid(self) -> int:
        return self._process.pid

    @property
    def has_ended(self) -> bool:
        return self._process.returncode is not None

    async def event(self) -> Event:
        """Return the next event from any rank.

        Raises:
            Broken: torchrun ended.
        """
        assert self._process.stdout is not None
        while line := await self._process.stdout.readline():
            with contextlib.suppress(json.JSONDecodeError):
                event: Event = json.loads(line)
                return event
        raise Broken(f"torchrun ended: {self.said()}")

    def terminate(self) -> None:
        self._process.terminate()

    async def finish(self) -> None:
        """Wait for torchrun to exit.

        Raises:
            Broken: the exit status was not 0.
        """
        with contextlib.suppress(Broken):
            while True:
                await self.event()
        if await self._process.wait() != 0:
            raise Broken(f"torchrun ended with {self._process.returncode}: {self.said()}")

    def said(self) -> str:
        """Return the tail of the standard error of torchrun and its ranks."""
        return tail(self.errors())

    def errors(self) -> str:
        """Return all of that standard error."""
        file = self._errors.fileno()  # its position is that of the writers too
        return os.pread(file, os.fstat(file).st_size, 0).decode(errors="replace")


async def time_to_first_step(spec: JobSpec, directory: Path) -> float:
    """Return the seconds from launching torchrun until it reports its first completed step."""
    began = time.monotonic()
    async with _launched(spec, directory, "--announce") as peer:
        async with within(FIRST_STEP_TIMEOUT_S, "torchrun's first step"):
            while "step" not in await peer.event():
                pass
        return time.monotonic() - began


async def train(spec: JobSpec, directory: Path) -> TrainedRun:
    """Train to completion and return the step times and loss that rank 0 recorded."""
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        stamps = Path(scratch, "stamps.json")
        async with (
            _launched(spec, directory, "--stamps", str(stamps)) as peer,
            within(RUN_TIMEOUT_S, "torchrun to train to the end"),
        ):
            await peer.finish()
        return _read_run(stamps)


def _read_run(stamps: Path) -> TrainedRun:
    return msgspec.json.decode(stamps.read_bytes(), type=TrainedRun)


async def time_to_recover(spec: JobSpec, directory: Path, module: str = DDP_MODULE) -> float:
    """SIGKILL one rank and return the seconds until a restarted attempt reports a completed step.

    After a timeout, return ``RECOVERY_TIMEOUT_S`` as a lower bound.
    """
    async with elastic(spec, directory, module) as peer:
        async with within(FIRST_STEP_TIMEOUT_S, "torchrun to train steadily"):
            pid = await _steady(peer)
        killed_at = time.monotonic()
        os.kill(pid, signal.SIGKILL)
        with contextlib.suppress(TimeoutError, Broken):
            async with asyncio.timeout(RECOVERY_TIMEOUT_S):
                while True:
                    event = await peer.event()
                    if "step" in event and event["attempt"] > 0:
                        return time.monotonic() - killed_at
        return RECOVERY_TIMEOUT_S


@asynccontextmanager
async def elastic(
    spec: JobSpec, directory: Path, module: str = DDP_MODULE
) -> AsyncIterator[Torchrun]:
    """Run a torchrun job that reports its steps and resumes from its last checkpoint after a failure."""
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        async with _launched(
            spec, directory, "--announce", "--checkpoints", scratch, module=module
        ) as peer:
            yield peer


async def _steady(peer: Torchrun) -> int:
    """Wait for steady training and return the pid of the rank to kill."""
    pids: dict[int, int] = {}
    while True:
        event = await peer.event()
        if "pid" in event:
            pids[event["rank"]] = event["pid"]
        elif event["step"] >= STEPS_BEFORE_KILL:
            return pids[VICTIM_RANK]


@asynccontextmanager
async def _launched(
    spec: JobSpec, directory: Path, *arguments: str, module: str = DDP_MODULE
) -> AsyncIterator[Torchrun]:
    """Run ``module`` on ``spec.resources.workers`` torchrun ranks for the duration of the context."""
    with tempfile.TemporaryDirectory(dir=directory) as scratch:
        script = (module, "--spec", write_spec(spec, scratch), *arguments)
        options = ("--standalone", "--nproc-per-node", str(spec.resources.workers))
        async with launched(options, script, Path(scratch), OWN_STORES) as peer:
            yield peer


@asynccontextmanager
async def launched(
    options: Sequence[str],
    script: Sequence[str],
    place: Path,
    environ: Mapping[str, str],
    launcher: str = "torch.distributed.run",
    *,
    polls_fast: bool = True,
    max_restarts: int | None = MAX_RESTARTS,
    folder: Path = ROOT,
    python: str = sys.executable,
) -> AsyncIterator[Torchrun]:
    """Run ``torchrun OPTIONS -m SCRIPT...``, and kill it and its ranks when the context exits.

    Args:
        place: a directory for temporary files.
        environ: variables to add to the environment of this process.
        launcher: the module of torchrun or of a drop-in replacement.
        polls_fast: whether the launcher polls its ranks more often than by default, to recover sooner.
        max_restarts: None leaves the launcher's default.
        folder: the working directory.
        python: the interpreter of the launcher and its ranks.
    """
    polling = ("--monitor-interval", str(MONITOR_INTERVAL_S)) if polls_fast else ()
    restarts = () if max_restarts is None else ("--max-restarts", str(max_restarts))
    with tempfile.TemporaryFile(dir=place) as errors:
        process = await asyncio.create_subprocess_exec(
            python,
            *("-m", launcher, *options),
            *(*restarts, *polling),
            *("-m", *script),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=errors,
            start_new_session=True,
            preexec_fn=die_with_parent,
            cwd=folder,
            limit=MAX_LINE_BYTES,
            env={**os.environ, "OMP_NUM_THREADS": "1", "TMPDIR": str(place), **environ},
        )
        try:
            yield Torchrun(process, errors)
        finally:
            if process.returncode is None:
                kill_tree(process.pid)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(KILL_TIMEOUT_S):
                    await process.wait()


def write_spec(spec: JobSpec, place: str) -> str:
    """Write the spec as JSON into the directory ``place`` and return the file's path."""
    path = Path(place, "spec.json")
    path.write_bytes(msgspec.json.encode(spec))
    return str(path)


# Give each attempt its own rendezvous store. By default attempts share the agent's store, find the stale addresses of
# the previous attempt there, and fail repeatedly.
OWN_STORES = {"TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1"}
