"""Tests one GPU with the built-in probe or the operator's ``gpu_check_command``.

Both run in a new process, since a faulty driver blocks its callers.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import signal
import sys
from collections.abc import Mapping, Sequence
from enum import StrEnum
from typing import Final, NamedTuple

from distroml.model.nodes.gpus import GpuDevice
from distroml.runtime.accelerators.vendors import NVIDIA

PROBE: Final = (sys.executable, "-m", "distroml.runtime.worker.gpu_probe")
IMPORT_LIMIT_S: Final = 120.0
"""The timeout for the probe to import torch. This time does not count against the GPU."""
REAP_LIMIT_S: Final = 2.0
"""How long to wait for a killed process. One that is stuck in the driver is then abandoned."""
MAX_OUTPUT_BYTES: Final = 8192
MAX_DETAIL_CHARACTERS: Final = 200


class Stage(StrEnum):
    """The progress or outcome of a probe, which it prints as the first word of a line."""

    BEGUN = "probe:begun"
    PASSED = "probe:passed"
    FAILED = "probe:failed"
    UNABLE = "probe:unable"
    """The probe could not run, for a reason unrelated to the GPU."""


class Result(NamedTuple):
    """The outcome of a GPU probe, with an explanation."""

    stage: Stage
    detail: str = ""


class ProcessResult(NamedTuple):
    """The exit code and output of a finished subprocess."""

    exit_code: int | None
    """The exit code, or None if the process was killed after a timeout."""
    output: str
    """The last ``MAX_OUTPUT_BYTES`` of stdout and stderr combined."""


async def probe(device: GpuDevice, environ: Mapping[str, str], limit_s: float) -> Result:
    """Test a GPU in a new process, which checks a known computation and the GPU's memory."""
    total_limit_s = math.ceil(IMPORT_LIMIT_S + limit_s + REAP_LIMIT_S)
    command = (*PROBE, device.uuid, str(total_limit_s))
    try:
        ended = await run_limited(
            command, _only(device, environ), IMPORT_LIMIT_S, once_begun_s=limit_s
        )
    except OSError as error:
        return Result(Stage.UNABLE, f"the probe could not be started: {error}")
    return of_probe(ended, limit_s)


def of_probe(ended: ProcessResult, limit_s: float) -> Result:
    """Interpret a probe process's output and exit code as a verdict on its GPU."""
    lines = [line.partition(" ") for line in ended.output.splitlines()]
    details = {word: text[:MAX_DETAIL_CHARACTERS] for word, _, text in lines}
    if Stage.PASSED in details:
        return Result(Stage.PASSED)
    if Stage.FAILED in details:
        return Result(Stage.FAILED, f"it failed its probe: {details[Stage.FAILED]}")
    if Stage.UNABLE in details:
        return Result(Stage.UNABLE, details[Stage.UNABLE])
    if ended.exit_code is None and Stage.BEGUN in details:
        return Result(Stage.FAILED, f"it did not finish its probe within {limit_s:g} s")
    if ended.exit_code is None:
        return Result(Stage.UNABLE, f"torch was not loaded within {IMPORT_LIMIT_S:g} s")
    # For example, it was OOM-killed or crashed in a library that does not match the driver.
    return Result(Stage.UNABLE, f"the probe {_end_of(ended)}")


async def check(
    command: Sequence[str], device: GpuDevice, environ: Mapping[str, str], limit_s: float
) -> Result:
    """Run the operator's ``gpu_check_command`` on a GPU. Exit codes 1 to 125 mean a fault."""
    gpu_variables = {"DISTROML_GPU_UUID": device.uuid, "DISTROML_GPU_INDEX": str(device.index)}
    try:
        ended = await run_limited(command, _only(device, environ) | gpu_variables, limit_s)
    except OSError as error:
        return Result(Stage.UNABLE, f"gpu_check_command could not be started: {error}")
    if ended.exit_code is None:
        return Result(Stage.UNABLE, f"gpu_check_command did not end within {limit_s:g} s")
    if ended.exit_code == 0:
        return Result(Stage.PASSED)
    # Shells use codes from 126 up for a program that could not run or was killed by a signal.
    stage = Stage.FAILED if 0 < ended.exit_code < 126 else Stage.UNABLE
    return Result(stage, f"gpu_check_command {_end_of(ended)}")


def _only(device: GpuDevice, environ: Mapping[str, str]) -> dict[str, str]:
    return {**environ, NVIDIA.visibility: device.uuid}


def _end_of(ended: ProcessResult) -> str:
    code = ended.exit_code or 0
    how = f"exited with code {code}" if code >= 0 else f"was ended by signal {-code}"
    last = ended.output.replace(Stage.BEGUN, "").strip().rpartition("\n")[2]
    return f"{how}: {last[:MAX_DETAIL_CHARACTERS]}" if last else how


class _Output(asyncio.SubprocessProtocol):
    """A subprocess protocol that stores the tail of the output and signals the probe's progress.

    Unlike ``Process.wait``, it detects an exit even while a child process still holds the pipe.
    """

    def __init__(self) -> None:
        self.tail = b""
        self.begun, self.exited, self.closed = asyncio.Event(), asyncio.Event(), asyncio.Event()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        self.tail += data
        if Stage.BEGUN.encode() in self.tail:
            self.begun.set()
        self.tail = self.tail[-MAX_OUTPUT_BYTES:]

    def process_exited(self) -> None:
        self.exited.set()
        self.begun.set()

    def connection_lost(self, exc: Exception | None) -> None:
        self.closed.set()


async def run_limited(
    command: Sequence[str], environ: Mapping[str, str], limit_s: float, once_begun_s: float = 0.0
) -> ProcessResult:
    """Run a command with a timeout, then kill its process group and return its result.

    If ``once_begun_s`` is set, ``limit_s`` applies until the command prints ``Stage.BEGUN``, and ``once_begun_s`` from
    then on.
    """
    process, output = await asyncio.get_running_loop().subprocess_exec(
        _Output,
        *command,
        stdin=asyncio.subprocess.DEVNULL,
        stderr=asyncio.subprocess.STDOUT,
        env=environ,
        start_new_session=True,
    )
    with contextlib.closing(process):
        try:
            if not once_begun_s or await _is_set(output.begun, limit_s):
                await _is_set(output.exited, once_begun_s or limit_s)
            exit_code = process.get_returncode()
        finally:
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.get_pid(), signal.SIGKILL)
            await _is_set(output.closed, REAP_LIMIT_S)
    return ProcessResult(exit_code, output.tail.decode(errors="replace"))


async def _is_set(event: asyncio.Event, limit_s: float) -> bool:
    with contextlib.suppress(TimeoutError):
        await asyncio.wait_for(event.wait(), limit_s)
    return event.is_set()
