"""Runs ``fsdp_script`` on two ranks under torchrun and as a job of ours, and compares what its ranks note."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import NamedTuple

from msgspec import Struct

from bench.launchers import restarted_by_torchrun, stamps_in, submitted
from bench.live_job import cluster_at
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.processes import Broken
from bench.real.timing import VICTIM_RANK, Run
from bench.table import Aim, Row, alone, compare
from distroml.local_cluster import LocalCluster

SCRIPT = Path(__file__).with_name("fsdp_script.py")
RANKS = 2
WARM_UP_STEPS = 4
"""The interval is chosen with the third snapshot."""
SHARE_AIM = Aim("ours", "<=", 0.03)


class Scale(Struct, frozen=True, kw_only=True):
    """How much is measured."""

    rounds: int
    save_every: int
    """The steps between two of the peer's saves. So many are timed, and the kill comes halfway between two saves."""
    steps: int
    """For the share of the chosen interval."""


FULL, QUICK = Scale(rounds=3, save_every=10, steps=40), Scale(rounds=1, save_every=4, steps=10)


class Measured(NamedTuple):
    """Of one run."""

    step_s: float
    memory_gib: float
    lost_s: float


class Launch(Run):
    """One run of the script, which also notes when its steps begin."""

    def __init__(self, place: Path) -> None:
        super().__init__(place)
        self._begins = place / "begins"
        self.arguments = [f"--stamps={self.stamps}", f"--begins={self._begins}"]

    async def measure(self, save_every: int) -> Measured:
        """Time the steps from one save to the next, and then kill a rank."""
        first, last = WARM_UP_STEPS, WARM_UP_STEPS + save_every
        reached = save_every * -(-last // save_every) + save_every // 2
        stamps = await self.until(lambda one: one.step >= reached)
        ends = {one.step: one.at_s for one in stamps}
        step_s = (ends[last] - ends[first]) / save_every
        memory_gib = self.peak_gib
        victim, killed_s = stamps[-1], time.monotonic()
        os.kill(victim.pid, signal.SIGKILL)
        stamps = await self.until(lambda one: one.pid != victim.pid and one.step > victim.step)
        if next(one.step for one in stamps if one.pid != victim.pid) == 1:
            raise Broken("the script began again at its first step")
        return Measured(step_s, memory_gib, stamps[-1].at_s - killed_s - step_s)

    async def share_between_steps(self, steps: int) -> float:
        """Return the part of the time that passes between the end of a step and the beginning of the next."""
        last = WARM_UP_STEPS + steps
        ends = {one.step: one.at_s for one in await self.until(lambda one: one.step >= last)}
        begins = {one.step: one.at_s for one in stamps_in(self._begins) if one.rank == VICTIM_RANK}
        between_s = sum(begins[step + 1] - ends[step] for step in range(WARM_UP_STEPS, last))
        return between_s / (ends[last] - ends[WARM_UP_STEPS])


async def every_step(bench: Bench[Scale]) -> list[Row]:
    """A snapshot after each step, beside a save in the background now and then."""
    ours, theirs, every = list[Measured](), list[Measured](), bench.scale.save_every
    async with cluster_at(bench.directory) as cluster:
        for number in range(bench.scale.rounds):
            async with _by_torchrun(bench.directory / f"torchrun-{number}", every) as launch:
                theirs.append(await launch.measure(every))
            async with _by_us(cluster, bench.directory / f"ours-{number}", every="1") as launch:
                ours.append(await launch.measure(every))
            bench.say(f"ours: {ours[-1]}; torchrun: {theirs[-1]}")
    peer = f"torchrun, async_save every {every} steps"
    quantities = (
        ("a calm step, with a snapshot after each", "s"),
        ("the host's memory at its peak", "GiB"),
        (f"time lost to kill -9 of 1 of {RANKS} ranks", "s"),
    )
    return [
        compare(what, unit, "lower", ours=own, peer_name=peer, peer=other)
        for (what, unit), own, other in zip(
            quantities, zip(*ours, strict=True), zip(*theirs, strict=True), strict=True
        )
    ]


async def interval(bench: Bench[Scale]) -> list[Row]:
    """What snapshots cost at the interval that the job chooses."""
    shares = []
    async with cluster_at(bench.directory) as cluster:
        for number in range(bench.scale.rounds):
            async with _by_us(cluster, bench.directory / f"chosen-{number}", every="") as launch:
                shares.append(await launch.share_between_steps(bench.scale.steps))
    what = "the share of time for snapshots at the chosen interval"
    return [alone(what, shares, unit="1", aim=SHARE_AIM)]


@asynccontextmanager
async def _by_torchrun(place: Path, save_every: int) -> AsyncIterator[Launch]:
    launch = Launch(place)
    saves = (f"--saves={place}/saves", f"--save-every={save_every}")
    script = (f"{__package__}.{SCRIPT.stem}", *launch.arguments, *saves)
    async with restarted_by_torchrun(script, RANKS, place):
        yield launch


@asynccontextmanager
async def _by_us(cluster: LocalCluster, place: Path, *, every: str) -> AsyncIterator[Launch]:
    """No standby process is started, as torchrun has none."""
    launch = Launch(place)
    fields = {"env": {"DISTROML_SNAPSHOT_EVERY": every}, "standby": False}
    async with submitted(cluster, SCRIPT, [*launch.arguments, "--steps"], RANKS, place, **fields):
        yield launch


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {"every-step": every_step, "interval": interval}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """All parts, or those named: rows, and one line for each part that failed."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
