"""Runs ``user_script`` under torchrun or DistroML, and times it by the timestamps that its ranks write."""

from __future__ import annotations

import asyncio
import os
import shlex
import shutil
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from bench import ours, torchrun
from bench.live_job import WORKERS
from bench.processes import Broken, within
from bench.workloads import STEPS_BEFORE_KILL, VICTIM_RANK
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster

SCRIPT = Path(__file__).with_name("user_script.py")
STEP_TIMEOUT_S = 180.0
MAX_LOG_LINES = 1000
OUTCOME_POLL_S = 5.0
"""The interval for polling whether a job has finished. More frequent polls would disturb the measurement."""
LOOK_S = 0.1
"""The interval for polling the stamp file. It does not affect accuracy, since the ranks record the times."""
NO_REHEARSAL = {"DISTROML_REHEARSE_AFTER": "never"}
"""The variables of a job whose measurement a rehearsal would disturb."""


class Stamp(NamedTuple):
    """A rank's record of when it completed a step."""

    rank: int
    pid: int
    step: int
    at_s: float


def stamps_in(file: Path) -> list[Stamp]:
    """Read the stamps in a file, ignoring an incomplete last line."""
    return msgspec.json.Decoder(Stamp).decode_lines(file.read_bytes().rpartition(b"\n")[0])


async def stamps_until(
    file: Path,
    rank: int,
    what: str,
    fits: Callable[[Stamp], bool],
    timeout_s: float = STEP_TIMEOUT_S,
) -> list[Stamp]:
    """Poll until a rank's newest stamp satisfies ``fits``, and return all its stamps. Each poll calls ``fits``."""
    async with within(timeout_s, what):
        while True:
            stamps = [stamp for stamp in stamps_in(file) if stamp.rank == rank]
            if stamps and fits(stamps[-1]):
                return stamps
            await asyncio.sleep(LOOK_S)


class Launch:
    """One run of the script, timed from the creation of this object."""

    def __init__(self, place: Path) -> None:
        self.stamps = place / "stamps"
        self.stamps.touch()
        self._began_s = time.monotonic()

    async def first_step_s(self) -> float:
        """Return the seconds from the launch to the first completed step."""
        return (await self._first("the first step", lambda _: True)).at_s - self._began_s

    async def recovery_s(self) -> float:
        """SIGKILL a rank and return the seconds until its replacement completes a step."""
        victim = await self._first("steady training", lambda stamp: stamp.step >= STEPS_BEFORE_KILL)
        killed_s = time.monotonic()
        os.kill(victim.pid, signal.SIGKILL)
        after = await self._first("a step after the kill", lambda stamp: stamp.pid != victim.pid)
        if after.step == 0:
            raise Broken("the script began again at its first step")
        return after.at_s - killed_s

    async def _first(self, what: str, fits: Callable[[Stamp], bool]) -> Stamp:
        async with within(STEP_TIMEOUT_S, what):
            while True:
                for stamp in stamps_in(self.stamps):
                    if stamp.rank == VICTIM_RANK and fits(stamp):
                        return stamp
                await asyncio.sleep(LOOK_S)


@asynccontextmanager
async def by_torchrun(place: Path) -> AsyncIterator[Launch]:
    """Run the script under torchrun for the duration of the context."""
    launch = Launch(place)
    script = ("bench.user_script", f"--stamps={launch.stamps}", f"--snapshot={place}/snapshot.pt")
    async with restarted_by_torchrun(script, WORKERS, place):
        yield launch


@asynccontextmanager
async def by_launcher(launcher: str, place: Path) -> AsyncIterator[Launch]:
    """Run the script under the launcher with this module name until the context ends."""
    launch = Launch(place)
    options = ("--standalone", "--nproc-per-node", str(WORKERS))
    script = ("bench.user_script", f"--stamps={launch.stamps}", f"--snapshot={place}/snapshot.pt")
    with tempfile.TemporaryDirectory() as temporary:  # it is killed before it can clean up
        async with torchrun.launched(options, script, place, {"TMPDIR": temporary}, launcher):
            yield launch


@asynccontextmanager
async def by_us(
    cluster: LocalCluster, place: Path, *arguments: str, standby: bool = True
) -> AsyncIterator[Launch]:
    """Run the script as a DistroML job. Yield after its first step, once any standby processes are ready."""
    launch = Launch(place)
    arguments = (f"--stamps={launch.stamps}", *arguments)
    async with submitted(cluster, SCRIPT, arguments, WORKERS, place, standby=standby) as job:
        await launch.first_step_s()  # polling the job earlier would slow its start
        if standby:
            await job.await_standbys()
        yield launch


def restarted_by_torchrun(
    script: Sequence[str], ranks: int, place: Path, environ: Mapping[str, str] = {}
) -> AbstractAsyncContextManager[object]:
    """Return a context that runs a script under torchrun, with the settings that let it recover fastest."""
    options = ("--standalone", "--nproc-per-node", str(ranks))
    return torchrun.launched(options, script, place, {**torchrun.OWN_STORES, **environ})


class Submitted(NamedTuple):
    """A job that was submitted to a cluster."""

    cluster: LocalCluster
    client: AsyncClient
    job_id: str
    ranks: int

    async def check_in_place(self) -> None:
        """Raise if the script has fallen back, since it would then be measured as plain DDP."""
        for entry in (await self.client.logs(self.job_id, rank=0, tail=MAX_LOG_LINES))["lines"]:
            if "does not recover in place" in entry["line"]:
                raise Broken(entry["line"])

    async def await_standbys(self) -> None:
        def are_ready(job: dict[str, Any]) -> bool:
            standbys = [worker["standby"] for worker in job["workers"]]
            return sum(bool(standby and standby["ready"]) for standby in standbys) == self.ranks

        what = f"the standby processes of job {self.job_id}"
        await self.cluster.until(
            lambda: self.client.job(self.job_id), are_ready, what, timeout_s=STEP_TIMEOUT_S
        )


def submitted(
    cluster: LocalCluster,
    script: Path,
    arguments: Sequence[str],
    ranks: int,
    place: Path,
    *,
    spares: int = 0,
    **fields: object,
) -> AbstractAsyncContextManager[Submitted]:
    """Return a context that submits a single script file as a job, and cancels the job on exit."""
    code = place / "code"
    code.mkdir()
    shutil.copy(script, code)
    command = shlex.join(["python", script.name, *arguments])
    resources = {"workers": ranks, "spares": spares}
    return submitted_spec(cluster, fields | {"script": command, "resources": resources}, code)


@asynccontextmanager
async def submitted_spec(
    cluster: LocalCluster, spec: dict[str, Any], code: Path | None = None
) -> AsyncIterator[Submitted]:
    """Submit a job, with a folder of code if there is one, and cancel it when the context ends.

    Raises:
        Broken: the job has ended by itself, which interrupts the context.
    """
    async with cluster.client() as client:
        if code is not None:
            spec = spec | {"code": await client.upload_code(code)}
        job_id = (await client.submit(spec))["job_id"]
        waiting = asyncio.create_task(_until_ended(client, job_id))
        try:
            async with asyncio.timeout(None) as limit:

                def interrupt(_: object) -> None:
                    limit.reschedule(0)

                waiting.add_done_callback(interrupt)
                try:
                    yield Submitted(cluster, client, job_id, spec["resources"]["workers"])
                finally:
                    waiting.remove_done_callback(interrupt)
        except (Broken, TimeoutError) as error:
            reason = (await client.job(job_id))["reason"]
            raise Broken(f"{str(error) or 'the job has ended'}: {reason}") from None
        finally:
            if waiting.cancel():
                await ours.cancel(cluster, client, job_id)


async def _until_ended(client: AsyncClient, job_id: str) -> None:
    while True:
        await asyncio.sleep(OUTCOME_POLL_S)
        if (await client.job(job_id))["outcome"]:
            return
