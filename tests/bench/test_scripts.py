"""How the benchmark of scripts tells that a rank is back."""

from __future__ import annotations

import asyncio
import signal
import time
from pathlib import Path

import pytest

from bench.launchers import Launch
from bench.processes import Broken
from bench.workloads import STEPS_BEFORE_KILL, VICTIM_RANK

HOUR_S = 3600


async def recovery_s(place: Path, resumed_at_step: int) -> float:
    """Return the measured recovery time, if a survivor records a step at once and the new process after two hours."""
    victim = await asyncio.create_subprocess_exec("sleep", "60")
    launch, now_s = Launch(place), time.monotonic()
    launch.stamps.write_text(
        f"[{VICTIM_RANK}, {victim.pid}, {STEPS_BEFORE_KILL}, {now_s}]\n"
        f"[{VICTIM_RANK + 1}, {2**30}, {STEPS_BEFORE_KILL + 1}, {now_s}]\n"
        f"[{VICTIM_RANK}, {2**30 + 1}, {resumed_at_step}, {now_s + 2 * HOUR_S}]\n[0, "
    )
    try:
        return await launch.recovery_s()
    finally:
        assert await victim.wait() == -signal.SIGKILL


async def test_only_a_step_of_the_new_process_is_the_recovery(tmp_path: Path) -> None:
    assert await recovery_s(tmp_path, resumed_at_step=20) > HOUR_S


async def test_a_script_that_lost_its_snapshot_has_not_recovered(tmp_path: Path) -> None:
    with pytest.raises(Broken, match="began again"):
        await recovery_s(tmp_path, resumed_at_step=0)
