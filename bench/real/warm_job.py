"""A job whose standby processes rehearse, and the faults from which it must recover with them."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from bench.launchers import MAX_LOG_LINES, Stamp, Submitted, stamps_in
from bench.live_job import until_warm
from bench.processes import Broken, within
from bench.real.timing import TIMEOUT_S, VICTIM_RANK, Run

POLL_S = 0.5
LOST_RANK = 0
_WARM_START, _PLAIN_START = "has rehearsed takes over", "the standby process takes over"
_STARTS = (_WARM_START, _PLAIN_START, "cold start:")

Fault = Callable[["WarmJob", float], Awaitable[float]]
"""Disturbs a job that many seconds into a step, and returns the time from then to the next step without repeated ones."""


class WarmJob:
    """A running job of two ranks. Each fault raises ``Broken`` if the recovery was of another kind than it expects."""

    def __init__(self, job: Submitted, run: Run) -> None:
        self._job, self.run = job, run
        self.step_s = 0.0
        """The time of a calm step, which the caller measures."""

    async def standbys(self, field: str) -> list[Any]:
        """Wait until the standby processes of all ranks have a value in this field of the API, and return them."""
        async with within(TIMEOUT_S, f"the standby processes' {field}"):
            while True:
                found = [worker.get("standby") or {} for worker in (await self._view())["workers"]]
                if why := next(filter(None, (each.get("why_no_rehearsal") for each in found)), ""):
                    raise Broken(f"no standby process rehearses: {why}")
                if len(found) == self._job.ranks and all(each.get(field) for each in found):
                    return found
                await asyncio.sleep(POLL_S)

    async def warm_up(self, *, rehearses: bool = True) -> None:
        """Pause the ranks after a step until all standby processes are ready, so that those have the cores."""
        await self.standbys("rehearsal_pid" if rehearses else "pid")
        async with self._paused():
            if rehearses:
                await self.standbys("is_warm")
            await self.standbys("ready")
            await self._await_spares()

    async def kill_rank(self, delay_s: float) -> float:
        warm_pid = (await self.standbys("is_warm"))[VICTIM_RANK]["rehearsal_pid"]
        before = self._pids()
        await asyncio.sleep(delay_s)
        os.kill(before[VICTIM_RANK], signal.SIGKILL)
        lost_s = await self._lost_s(VICTIM_RANK, before, time.monotonic())
        if self._pids()[VICTIM_RANK] != warm_pid:
            raise Broken(f"the warm process did not take over: {await self._start_of(VICTIM_RANK)}")
        return lost_s

    async def lose_host(self, delay_s: float) -> float:
        cluster, before = self._job.cluster, self._pids()
        node = cluster.nodes[(await self._view())["workers"][LOST_RANK]["node"]]
        await asyncio.sleep(delay_s)
        lost_at_s = time.monotonic()
        node.power_off()
        try:
            lost_s = await self._lost_s(LOST_RANK, before, lost_at_s)
        finally:
            node.start()  # or the job could not be cancelled
        if _PLAIN_START not in (start := await self._start_of(LOST_RANK)):
            raise Broken(f"no spare took over that did not know its rank: {start}")
        await cluster.wait_ready(node.name)
        await until_warm(cluster, node.name)
        return lost_s

    async def move_rank(self, delay_s: float) -> float:
        before, name = self._pids(), (await self._view())["workers"][VICTIM_RANK]["node"]
        await asyncio.sleep(delay_s)
        await self._job.client.drain(name)
        lost_s = await self._lost_s(VICTIM_RANK, before, None)
        if _WARM_START not in (start := await self._start_of(VICTIM_RANK)):
            raise Broken(f"the rank did not move to a warm process: {start}")
        await self._job.client.drain(name, undo=True)
        return lost_s

    async def _lost_s(self, rank: int, before: dict[int, int], at_s: float | None) -> float:
        """Wait for a rank's first new step in another process, and return the time beyond the steps until then.

        Args:
            at_s: the time of the fault, or None to count from the last step of the old process.
        """

        def is_new(stamp: Stamp) -> bool:
            old = [each.step for each in stamps_in(self.run.stamps) if each.pid == before[rank]]
            return stamp.pid != before[rank] and stamp.step > max(old)

        stamps = await self.run.until(is_new, rank)
        await self.run.until(lambda stamp: stamp.step >= stamps[-1].step, 1 - rank)
        if self._pids()[1 - rank] != before[1 - rank]:
            raise Broken(f"the survivor was restarted: {await self._start_of(1 - rank)}")
        # A calm step of a loop begins with a snapshot, which the first one after a recovery does without.
        skipped_s = self.run.between_steps_s()
        return time_beyond_steps_s(stamps, before[rank], at_s, self.step_s) + skipped_s

    @asynccontextmanager
    async def _paused(self) -> AsyncIterator[None]:
        """Hold the ranks at the end of a step. Their next step begins when the block ends."""
        files = [self.run.pause_file(pid) for pid in self._pids().values()]
        for file in files:
            file.touch()
        yield
        for file in files:
            file.unlink()

    async def _await_spares(self) -> None:
        """Wait until the job's spares have done their imports."""
        async with within(TIMEOUT_S, "the spares"):
            while wanted := (view := await self._view())["spec"]["resources"].get("spares"):
                workers = (await self._job.client.workers())["workers"]
                if sum(_is_ready_spare(worker, view["generation"]) for worker in workers) == wanted:
                    return
                await asyncio.sleep(POLL_S)

    async def _start_of(self, rank: int) -> str:
        """Return the line of a rank's log that says how its process was started."""
        log = await self._job.client.logs(self._job.job_id, rank=rank, tail=MAX_LOG_LINES)
        lines = (entry["line"] for entry in reversed(log["lines"]))
        return next((text for text in lines if any(start in text for start in _STARTS)), "")

    async def _view(self) -> dict[str, Any]:
        return dict(await self._job.client.job(self._job.job_id))

    def _pids(self) -> dict[int, int]:
        return {stamp.rank: stamp.pid for stamp in stamps_in(self.run.stamps)}


def _is_ready_spare(worker: Any, generation: int) -> bool:
    spare, standby = worker["spare"], worker["standby"]
    return bool(spare and standby and spare["generation"] == generation and standby["ready"])


def time_beyond_steps_s(
    stamps: list[Stamp], old_pid: int, at_s: float | None, step_s: float
) -> float:
    """Return the time from a fault to a rank's first new step, less ``step_s`` for that step and each repeated one."""
    last = max(at for at, stamp in enumerate(stamps) if stamp.pid == old_pid)
    later = enumerate(stamps[last + 1 :], 1)
    count, first = next((count, new) for count, new in later if new.step > stamps[last].step)
    return first.at_s - (stamps[last].at_s if at_s is None else at_s) - count * step_s
