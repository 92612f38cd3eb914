"""Runs ``trainer_script`` under torchrun or DistroML, and times it by the timestamps that its ranks write."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

from bench.launchers import (
    NO_REHEARSAL,
    Stamp,
    restarted_by_torchrun,
    stamps_in,
    stamps_until,
    submitted,
)
from bench.processes import Broken
from bench.table import median
from distroml.local_cluster import LocalCluster

SCRIPT = Path(__file__).with_name("trainer_script.py")
RANKS, VICTIM_RANK = 2, 1
KILL_AFTER_STEP = 25
"""The step after which a rank is killed. It follows the first save, so a restart has a checkpoint to resume from."""
WARM_UP_STEPS = 3
OFFLINE = {"HF_HUB_OFFLINE": "1"}


class Launch:
    """One run of the script."""

    def __init__(self, place: Path) -> None:
        self.stamps = place / "stamps"
        self.stamps.touch()

    async def recovery_s(self, *, in_place: bool) -> float:
        """SIGKILL a rank and return the seconds until its replacement completes a step.

        In place, only a step that the victim had not completed counts. After a restart, a repeated step counts too.
        """
        victim = (
            await self._until("steady training", lambda stamp: stamp.step >= KILL_AFTER_STEP)
        )[-1]
        killed_s = time.monotonic()
        os.kill(victim.pid, signal.SIGKILL)
        stamps = await self._until("a step after the kill", lambda stamp: stamp.pid != victim.pid)
        reached = max(stamp.step for stamp in stamps if stamp.pid == victim.pid)
        wanted = reached + 1 if in_place else 0
        stamps = await self._until("a new step", lambda stamp: stamp.step >= wanted)
        after_kill = [stamp for stamp in stamps if stamp.pid != victim.pid]
        if after_kill[0].step == 1:
            raise Broken("the script began again at its first step")
        if (
            in_place
            and len({stamp.pid for stamp in stamps_in(self.stamps) if stamp.rank != VICTIM_RANK})
            >= RANKS
        ):
            raise Broken("the survivors were restarted")
        return next(stamp.at_s for stamp in after_kill if stamp.step >= wanted) - killed_s

    async def step_s(self, steps: int) -> float:
        """Return the median duration of the next ``steps`` steps after the warm-up."""
        warm = await self._until("the first steps", lambda stamp: stamp.step >= WARM_UP_STEPS)
        first = warm[-1].step
        stamps = await self._until(f"{steps} steps", lambda stamp: stamp.step >= first + steps)
        times = [stamp.at_s for stamp in stamps if first <= stamp.step <= first + steps]
        return median([later - earlier for earlier, later in pairwise(times)])

    async def _until(self, what: str, fits: Callable[[Stamp], bool]) -> list[Stamp]:
        return await stamps_until(self.stamps, VICTIM_RANK, what, fits)


@asynccontextmanager
async def by_torchrun(place: Path) -> AsyncIterator[Launch]:
    """Run the script under torchrun for the duration of the context."""
    launch = Launch(place)
    script = (f"{__package__}.{SCRIPT.stem}", f"--stamps={launch.stamps}", f"--output={place}/out")
    async with restarted_by_torchrun(script, RANKS, place, OFFLINE):
        yield launch


@asynccontextmanager
async def by_us(
    cluster: LocalCluster, place: Path, *, in_place: bool, standby: bool
) -> AsyncIterator[Launch]:
    """Run the script as a DistroML job. With ``standby``, wait for the standby processes before yielding."""
    launch = Launch(place)
    fields: dict[str, Any] = {
        "env": OFFLINE | NO_REHEARSAL,
        "in_place": in_place,
        "standby": standby,
    }
    async with submitted(
        cluster, SCRIPT, [f"--stamps={launch.stamps}"], RANKS, place, **fields
    ) as job:
        if standby:
            await job.await_standbys()
        yield launch
        if in_place:
            await job.check_in_place()
