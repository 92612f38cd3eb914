"""How the benchmark of frameworks tells that a rank is back, and how long a step takes."""

from __future__ import annotations

import asyncio
import signal
import time
from pathlib import Path

import pytest

from bench.frameworks.launches import KILL_AFTER_STEP, VICTIM_RANK, WARM_UP_STEPS, Launch
from bench.processes import Broken

HOUR_S = 3600
NEW_PID, SURVIVOR = 2**30, 2**30 + 1


def note(launch: Launch, *stamps: tuple[int, int, int, float]) -> None:
    with launch.stamps.open("a") as file:
        file.writelines(f"{list(one)}\n" for one in stamps)


async def hours_to_recover(
    place: Path, *, in_place: bool, first: int, survivor: int = SURVIVOR
) -> int:
    """Return the measured recovery time, if the new process completes step ``first`` after an hour, then one per hour."""
    victim = await asyncio.create_subprocess_exec("sleep", "60")
    launch, now_s = Launch(place), time.monotonic()
    note(
        launch,
        (0, SURVIVOR, KILL_AFTER_STEP, now_s),
        (VICTIM_RANK, victim.pid, KILL_AFTER_STEP, now_s),
    )
    recovery = asyncio.create_task(launch.recovery_s(in_place=in_place))
    assert await victim.wait() == -signal.SIGKILL
    for hours, step in enumerate(range(first, KILL_AFTER_STEP + 3), start=1):
        at_s = now_s + hours * HOUR_S
        note(launch, (0, survivor, step, at_s), (VICTIM_RANK, NEW_PID, step, at_s))
    return round(await recovery / HOUR_S)


@pytest.mark.parametrize(("in_place", "hours"), [(True, 3), (False, 1)])
async def test_a_repeated_step_counts_only_after_a_restart(
    tmp_path: Path, in_place: bool, hours: int
) -> None:
    assert await hours_to_recover(tmp_path, in_place=in_place, first=KILL_AFTER_STEP - 1) == hours


async def test_what_is_no_recovery_is_not_measured(
    tmp_path_factory: pytest.TempPathFactory,
) -> None:
    with pytest.raises(Broken, match="began again"):
        await hours_to_recover(tmp_path_factory.mktemp("run"), in_place=False, first=1)
    with pytest.raises(Broken, match="survivors were restarted"):
        await hours_to_recover(tmp_path_factory.mktemp("run"), in_place=True, first=20, survivor=7)


async def test_a_slow_step_does_not_change_the_calm_one(tmp_path: Path) -> None:
    launch = Launch(tmp_path)
    note(launch, (VICTIM_RANK, NEW_PID, WARM_UP_STEPS, 0.0))
    step_s = asyncio.create_task(launch.step_s(3))
    await asyncio.sleep(0)
    note(
        launch,
        *(
            (VICTIM_RANK, NEW_PID, WARM_UP_STEPS + n, at_s)
            for n, at_s in ((1, 2.0), (2, 90.0), (3, 92.0))
        ),
    )
    assert await step_s == 2.0
