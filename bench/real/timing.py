"""Times a run from outside, by the stamps of its steps, in the same way for every launcher."""

from __future__ import annotations

import asyncio
import os
import signal
import time
from collections.abc import Callable
from itertools import pairwise
from pathlib import Path

from bench.launchers import Stamp, stamps_in, stamps_until
from bench.table import median
from distroml.common.host.capacity import meminfo

VICTIM_RANK = 1
WARM_UP_STEPS = 2
TIMEOUT_S = 900.0
SETTLE_S, SETTLED_BYTES = 1.0, 32 * 2**20


def _settled_free_bytes() -> int:
    """Return the host's available memory, once the processes of the previous run have given theirs back."""
    before = 0
    while (free_bytes := meminfo()["MemAvailable"]) > before + SETTLED_BYTES:
        before = free_bytes
        time.sleep(SETTLE_S)
    return free_bytes


class Run:
    """The timing and memory measurements of one program run, in a new folder."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir()
        self.folder, self.stamps = folder, folder / "stamps"
        self.begins = folder / "begins"
        self.stamps.touch()
        self.begins.touch()
        self._most_free_bytes, self._peak_bytes = _settled_free_bytes(), 0

    @property
    def peak_gib(self) -> float:
        """The largest drop in the host's available memory since the run started, including shared memory."""
        return self._peak_bytes / 2**30

    @property
    def has_kept_survivor(self) -> bool:
        """Whether one process has been rank 0 throughout."""
        return len({stamp.pid for stamp in stamps_in(self.stamps) if stamp.rank == 0}) == 1

    def pause_file(self, pid: int) -> Path:
        """Return the file during whose existence a process of ``programs`` waits at the end of its step."""
        return Path(f"{self.stamps}-pause-{pid}")

    def ask_for_weights(self, step: int) -> None:
        """Make each rank of ``programs`` write a digest of its weights when it has completed this step."""
        Path(f"{self.stamps}-weights-{step}").touch()

    async def weights(self, step: int, ranks: int) -> list[str]:
        """Wait for the digests that ``ask_for_weights`` has asked for, and return them in the order of the ranks."""
        files = [Path(f"{self.stamps}-weights-{step}-{rank}") for rank in range(ranks)]
        await self.until(lambda _: all(file.exists() and file.stat().st_size for file in files))
        return [file.read_text() for file in files]

    async def step_s(self, steps: int) -> float:
        """Return the median time of the next steps."""
        first = (await self.until(lambda stamp: stamp.step >= WARM_UP_STEPS))[-1].step
        stamps = await self.until(lambda stamp: stamp.step >= first + steps)
        times = [stamp.at_s for stamp in stamps if stamp.step >= first]
        return median([later - earlier for earlier, later in pairwise(times)])

    def between_steps_s(self) -> float:
        """Return the median time from the end of a step to the start of the next, or 0 if starts are not stamped."""
        ends = {(stamp.pid, stamp.step + 1): stamp.at_s for stamp in stamps_in(self.stamps)}
        begins = {(stamp.pid, stamp.step): stamp.at_s for stamp in stamps_in(self.begins)}
        return median([begins[key] - ends[key] for key in begins.keys() & ends.keys()] or [0.0])

    async def kill_to_step_s(self, *, must_be_new: bool) -> float:
        """Kill a rank as it begins a step, and return the time until its replacement has completed one.

        Args:
            must_be_new: whether a step that the killed rank had completed does not count.
        """
        victim, killed_s = await self._kill(), time.monotonic()

        def counts(stamp: Stamp) -> bool:
            return stamp.pid != victim.pid and (stamp.step > victim.step or not must_be_new)

        stamps = await self.until(counts)
        return next(filter(counts, stamps[stamps.index(victim) :])).at_s - killed_s

    async def restart_s(self) -> float:
        """Kill a rank at once, and return the time until its replacement has completed any step."""
        victim, killed_s = (await self.until(lambda _: True))[-1], time.monotonic()
        os.kill(victim.pid, signal.SIGKILL)
        stamps = await self.until(lambda stamp: stamp.pid != victim.pid)
        return next(stamp for stamp in stamps if stamp.pid == stamps[-1].pid).at_s - killed_s

    async def goodput(self, window_s: float, save_every: int) -> float:
        """Kill a rank and return the new steps per minute over the following ``window_s``.

        The kill comes halfway between two of the baseline's saves, where it has its average cost.
        """
        newest = (await self.until(lambda _: True))[-1].step
        halfway = (newest // save_every + 1) * save_every + save_every // 2
        await self.until(lambda stamp: stamp.step >= halfway - 1)
        victim = await self._kill()
        await asyncio.sleep(window_s)
        last = await self.next()
        return 60 * (last.step - victim.step) / (last.at_s - victim.at_s)

    async def until(self, fits: Callable[[Stamp], bool], rank: int = VICTIM_RANK) -> list[Stamp]:
        """Wait until a rank's newest stamp satisfies ``fits`` and return its stamps, tracking peak memory."""

        def look(stamp: Stamp) -> bool:
            free_bytes = meminfo()["MemAvailable"]
            self._most_free_bytes = max(self._most_free_bytes, free_bytes)
            self._peak_bytes = max(self._peak_bytes, self._most_free_bytes - free_bytes)
            return fits(stamp)

        return await stamps_until(self.stamps, rank, "the program's steps", look, TIMEOUT_S)

    async def next(self) -> Stamp:
        """Wait for the next step, and return its stamp."""
        newest = (await self.until(lambda _: True))[-1]
        return (await self.until(lambda stamp: stamp != newest))[-1]

    async def _kill(self) -> Stamp:
        victim = await self.next()
        os.kill(victim.pid, signal.SIGKILL)
        return victim
