"""``user_script`` under torchrun and as a job of ours, timed by what its ranks note."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import time
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from bench import ours, torchrun
from bench.live_job import WORKERS
from bench.processes import Broken, within
from bench.workloads import STEPS_BEFORE_KILL, VICTIM_RANK
from distroml.local_cluster import LocalCluster

SCRIPT = Path(__file__).with_name("user_script.py")
STEP_TIMEOUT_S = 180.0
LOOK_S = 0.1
"""Looking seldom costs no accuracy: the ranks note the time themselves."""


class Stamp(NamedTuple):
    """A rank has completed a step."""

    rank: int
    pid: int
    step: int
    at_s: float


class Launch:
    """One run of the script, which begins now."""

    def __init__(self, place: Path) -> None:
        self.stamps = place / "stamps"
        self.stamps.touch()
        self._began_s = time.monotonic()

    async def first_step_s(self) -> float:
        """From the launch until a step was completed."""
        return (await self._first("the first step", lambda _: True)).at_s - self._began_s

    async def recovery_s(self) -> float:
        """From SIGKILL of a rank until the process that replaces it has completed a step."""
        victim = await self._first("steady training", lambda one: one.step >= STEPS_BEFORE_KILL)
        killed_s = time.monotonic()
        os.kill(victim.pid, signal.SIGKILL)
        after = await self._first("a step after the kill", lambda one: one.pid != victim.pid)
        if after.step == 0:
            raise Broken("the script began again at its first step")
        return after.at_s - killed_s

    async def _first(self, what: str, fits: Callable[[Stamp], bool]) -> Stamp:
        async with within(STEP_TIMEOUT_S, what):
            while True:
                whole = self.stamps.read_bytes().rpartition(b"\n")[0]
                for stamp in msgspec.json.Decoder(Stamp).decode_lines(whole):
                    if stamp.rank == VICTIM_RANK and fits(stamp):
                        return stamp
                await asyncio.sleep(LOOK_S)


@asynccontextmanager
async def by_torchrun(place: Path) -> AsyncIterator[Launch]:
    """With the settings under which it recovers fastest."""
    launch = Launch(place)
    options = ("--standalone", "--nproc-per-node", str(WORKERS))
    script = ("bench.user_script", f"--stamps={launch.stamps}", f"--snapshot={place}/snapshot.pt")
    async with torchrun.launched(options, script, place, torchrun.OWN_STORES):
        yield launch


@asynccontextmanager
async def by_us(
    cluster: LocalCluster, place: Path, *arguments: str, standby: bool = True
) -> AsyncIterator[Launch]:
    """Sent and submitted; the context begins when its standby processes are ready."""
    code = place / "code"
    code.mkdir()
    shutil.copy(SCRIPT, code)
    launch = Launch(place)
    async with cluster.client() as client:
        spec = {
            "script": shlex.join(["python", SCRIPT.name, f"--stamps={launch.stamps}", *arguments]),
            "code": await client.upload_code(code),
            "standby": standby,
            "resources": {"workers": WORKERS},
        }
        job_id = (await client.submit(spec))["job_id"]
        try:
            await launch.first_step_s()  # asking for the job meanwhile would slow its start
            if standby:
                what = f"the standby processes of job {job_id}"
                await cluster.until(
                    lambda: client.job(job_id), _stands_by, what, timeout_s=STEP_TIMEOUT_S
                )
            yield launch
        except Broken as error:
            raise Broken(f"{error}: {(await client.job(job_id))['reason']}") from None
        finally:
            await ours.cancel(cluster, client, job_id)


def _stands_by(job: dict[str, Any]) -> bool:
    return (
        sum(bool(one["standby"] and one["standby"]["ready"]) for one in job["workers"]) == WORKERS
    )
