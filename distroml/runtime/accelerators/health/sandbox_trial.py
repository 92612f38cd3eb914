"""Tests whether a sandboxed process can open every GPU that NVML counts, as NCCL does at startup.

According to its header, NVML also counts GPUs that the caller may not open, and NCCL fails on those. Only a test shows
whether a driver does so for a sandbox's device files. Run with ``python -m``, this module performs the test in the
sandbox that its argument describes.
"""

from __future__ import annotations

import sys
from collections.abc import Mapping
from typing import Final

import msgspec

from distroml.common.decoders import decode_json
from distroml.common.host.isolation.sandbox import enter
from distroml.common.host.isolation.sandbox_plan import Sandbox
from distroml.runtime.accelerators.health.nvml import NvmlUnavailable, start_nvml
from distroml.runtime.accelerators.health.probing import Result, Stage, of_probe, run_limited

TRIAL: Final = (sys.executable, "-m", "distroml.runtime.accelerators.health.sandbox_trial")
LIMIT_S: Final = 60.0


async def try_nvml(sandbox: Sandbox, environ: Mapping[str, str]) -> Result:
    """Try to open all of NVML's GPUs from a new process inside ``sandbox``.

    The result is FAILED only if NVML denies permission. Other errors are inconclusive.
    """
    try:
        ended = await run_limited((*TRIAL, msgspec.json.encode(sandbox).decode()), environ, LIMIT_S)
    except OSError as error:
        return Result(Stage.UNABLE, str(error))
    if ended.exit_code is None:
        return Result(Stage.UNABLE, f"NVML did not respond within {LIMIT_S:g} s")
    return of_probe(ended, LIMIT_S)


def _open_all() -> Result:
    try:
        nvml = start_nvml()
    except NvmlUnavailable as error:
        return Result(Stage.UNABLE, str(error))
    try:
        for index in range(nvml.nvmlDeviceGetCount()):
            nvml.nvmlDeviceGetHandleByIndex(index)
    except nvml.NVMLError as error:
        is_denied = error.value == nvml.NVML_ERROR_NO_PERMISSION
        return Result(Stage.FAILED if is_denied else Stage.UNABLE, str(error))
    return Result(Stage.PASSED)


if __name__ == "__main__":
    enter(decode_json(sys.argv[1], type=Sandbox))
    print(*_open_all())
