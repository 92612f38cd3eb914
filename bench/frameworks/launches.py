"""``trainer_script`` under torchrun and as a job of ours, timed by what its ranks note."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from bench import ours, torchrun
from bench.launchers import LOOK_S, STEP_TIMEOUT_S, Stamp
from bench.processes import Broken, within
from bench.table import median
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster

SCRIPT = Path(__file__).with_name("trainer_script.py")
RANKS, VICTIM_RANK = 2, 1
KILL_AFTER_STEP = 25
"""A few steps after the script's first save, so that a restart has something to resume from."""
WARM_UP_STEPS = 3
MAX_LOG_LINES = 1000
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
        if in_place and len({one.pid for one in self._noted() if one.rank != VICTIM_RANK}) >= RANKS:
            raise Broken("the survivors were restarted")
        return next(one.at_s for one in anew if one.step >= wanted) - killed_s

    async def step_s(self, steps: int) -> float:
        """The median of the next steps."""
        first = (await self._until("the first steps", lambda one: one.step >= WARM_UP_STEPS))[
            -1
        ].step
        stamps = await self._until(f"{steps} steps", lambda one: one.step >= first + steps)
        times = [one.at_s for one in stamps if first <= one.step <= first + steps]
        return median([later - earlier for earlier, later in pairwise(times)])

    async def _until(self, what: str, fits: Callable[[Stamp], bool]) -> list[Stamp]:
        """The stamps of the victim's rank, once the last one fits."""
        async with within(STEP_TIMEOUT_S, what):
            while True:
                stamps = [one for one in self._noted() if one.rank == VICTIM_RANK]
                if stamps and fits(stamps[-1]):
                    return stamps
                await asyncio.sleep(LOOK_S)

    def _noted(self) -> list[Stamp]:
        whole = self.stamps.read_bytes().rpartition(b"\n")[0]
        return msgspec.json.Decoder(Stamp).decode_lines(whole)


@asynccontextmanager
async def by_torchrun(place: Path) -> AsyncIterator[Launch]:
    """With the settings under which it recovers fastest."""
    launch = Launch(place)
    options = ("--standalone", "--nproc-per-node", str(RANKS))
    script = (f"{__package__}.{SCRIPT.stem}", f"--stamps={launch.stamps}", f"--output={place}/out")
    async with torchrun.launched(options, script, place, torchrun.OWN_STORES | OFFLINE):
        yield launch


@asynccontextmanager
async def by_us(
    cluster: LocalCluster, place: Path, *, in_place: bool, standby: bool
) -> AsyncIterator[Launch]:
    """Sent and submitted; the context begins when its standby processes are ready."""
    code = place / "code"
    code.mkdir()
    shutil.copy(SCRIPT, code)
    launch = Launch(place)
    async with cluster.client() as client:
        spec = {
            "script": shlex.join(["python", SCRIPT.name, f"--stamps={launch.stamps}"]),
            "code": await client.upload_code(code),
            "env": OFFLINE,
            "in_place": in_place,
            "standby": standby,
            "resources": {"workers": RANKS},
        }
        job_id = (await client.submit(spec))["job_id"]
        try:
            if standby:
                what = f"the standby processes of job {job_id}"
                await cluster.until(
                    lambda: client.job(job_id), _stands_by, what, timeout_s=STEP_TIMEOUT_S
                )
            yield launch
            if in_place:
                await _check_in_place(client, job_id)
        except Broken as error:
            raise Broken(f"{error}: {(await client.job(job_id))['reason']}") from None
        finally:
            await ours.cancel(cluster, client, job_id)


def _stands_by(job: dict[str, Any]) -> bool:
    return sum(bool(one["standby"] and one["standby"]["ready"]) for one in job["workers"]) == RANKS


async def _check_in_place(client: AsyncClient, job_id: str) -> None:
    """A script that fell back would be measured as plain DDP."""
    for one in (await client.logs(job_id, rank=0, tail=MAX_LOG_LINES))["lines"]:
        if "does not recover in place" in one["line"]:
            raise Broken(one["line"])
