"""Periodic import attempts that detect when a missing or broken torch installation becomes usable."""

from __future__ import annotations

import asyncio
import contextlib
import sys
import time
from collections.abc import Mapping

from distroml.common.backoff import Backoff
from distroml.runtime.workspace.environments.inventory import installation_times

PAUSES = Backoff(first_s=5.0, limit_s=600.0)
"""Backoff between import attempts, which cost seconds of CPU and never succeed on many nodes."""
POLL_S = 2.0
TRIAL_TIMEOUT_S = 120.0
TRIAL = "from distroml.runtime.worker.startup.preloading import preload; preload()"


async def await_usable_torch(environ: Mapping[str, str]) -> None:
    """Wait until a new process can import what adapters need.

    Attempts back off, and the backoff resets whenever a package is installed.
    """
    pause_s, installed = PAUSES.first_s, installation_times()
    due_s = time.monotonic() + pause_s
    while True:
        await asyncio.sleep(POLL_S)
        before, installed = installed, installation_times()
        if installed != before:
            pause_s, due_s = PAUSES.first_s, 0.0
        elif time.monotonic() >= due_s:
            if await _can_import(environ):
                return
            pause_s = PAUSES.after(pause_s)
            due_s = time.monotonic() + pause_s


async def _can_import(environ: Mapping[str, str]) -> bool:
    null = asyncio.subprocess.DEVNULL
    with contextlib.suppress(OSError, TimeoutError):
        trial = await asyncio.create_subprocess_exec(
            sys.executable, "-c", TRIAL, stdin=null, stdout=null, stderr=null, env=environ
        )
        try:
            return await asyncio.wait_for(trial.wait(), TRIAL_TIMEOUT_S) == 0
        finally:
            with contextlib.suppress(ProcessLookupError):
                trial.kill()
            await trial.wait()
    return False
