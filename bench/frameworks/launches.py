"""``trainer_script`` under torchrun and as a job of ours, timed by what its ranks note."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path

from bench.launchers import (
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
"""A few steps after the script's first save, so that a restart has something to resume from."""
WARM_UP_STEPS = 3
OFFLINE = {"HF_HUB_OFFLINE": "1"}


class Launch:
    """One run of the script."""

    def __init__(self, place: Path) -> None:
        self.stamps = place / "stamps"
        self.stamps.touch()

    async def recovery_s(self, *, in_place: bool) -> float:
        """From SIGKILL of a rank until the process that replaces it has completed a step.

        In place, that must be a step which the victim had not completed. After a restart any counts, although it is a repetition.
        """
        victim = (await self._until("steady training", lambda one: one.step >= KILL_AFTER_STEP))[-1]
        killed_s = time.monotonic()
        os.kill(victim.pid, signal.SIGKILL)
        stamps = await self._until("a step after the kill", lambda one: one.pid != victim.pid)
        reached = max(one.step for one in stamps if one.pid == victim.pid)
        wanted = reached + 1 if in_place else 0
        stamps = await self._until("a new step", lambda one: one.step >= wanted)
        anew = [one for one in stamps if one.pid != victim.pid]
        if anew[0].step == 1:
            raise Broken("the script began again at its first step")
        if (
            in_place
            and len({one.pid for one in stamps_in(self.stamps) if one.rank != VICTIM_RANK}) >= RANKS
        ):
            raise Broken("the survivors were restarted")
        return next(one.at_s for one in anew if one.step >= wanted) - killed_s

    async def step_s(self, steps: int) -> float:
        """The median of the next steps."""
        warm = await self._until("the first steps", lambda one: one.step >= WARM_UP_STEPS)
        first = warm[-1].step
        stamps = await self._until(f"{steps} steps", lambda one: one.step >= first + steps)
        times = [one.at_s for one in stamps if first <= one.step <= first + steps]
        return median([later - earlier for earlier, later in pairwise(times)])

    async def _until(self, what: str, fits: Callable[[Stamp], bool]) -> list[Stamp]:
        return await stamps_until(self.stamps, VICTIM_RANK, what, fits)


@asynccontextmanager
async def by_torchrun(place: Path) -> AsyncIterator[Launch]:
    """Until the context ends."""
    launch = Launch(place)
    script = (f"{__package__}.{SCRIPT.stem}", f"--stamps={launch.stamps}", f"--output={place}/out")
    async with restarted_by_torchrun(script, RANKS, place, OFFLINE):
        yield launch


@asynccontextmanager
async def by_us(
    cluster: LocalCluster, place: Path, *, in_place: bool, standby: bool
) -> AsyncIterator[Launch]:
    """The context begins when its standby processes are ready."""
    launch = Launch(place)
    fields = {"env": OFFLINE, "in_place": in_place, "standby": standby}
    async with submitted(
        cluster, SCRIPT, [f"--stamps={launch.stamps}"], RANKS, place, **fields
    ) as job:
        if standby:
            await job.await_standbys()
        yield launch
        if in_place:
            await job.check_in_place()
