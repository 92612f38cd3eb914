"""Runs ``real.programs.loop`` and ``epochs_script`` on two ranks under torchrun and DistroML, and compares the recorded timestamps."""

from __future__ import annotations

import itertools
import os
import signal
import tempfile
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import Struct

from bench import torchrun
from bench.launchers import NO_REHEARSAL, restarted_by_torchrun, stamps_in, submitted
from bench.live_job import cluster_at
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.processes import Broken
from bench.real.timing import VICTIM_RANK, Run
from bench.steps import snapshots, state
from bench.table import Aim, Row, alone, compare, median
from distroml.local_cluster import LocalCluster

SCRIPT = Path(__file__).parent.parent / "real/programs/loop.py"
RANKS = 2
WARM_UP_STEPS = 4
"""The untimed initial steps. The job chooses its memory snapshot interval at the third snapshot."""
SHARE_AIM, STEP_AIM = Aim("ours", "<=", 0.03), Aim("ratio", ">=", 0.971)
STATE_AIM = Aim("ratio", ">=", 0.667)
HOLD_UP_AIM = Aim("ours", "<=", 3.0)
FIRST_STEPS = 18
OURS, TORCHRUN = "distroml.launcher", "torch.distributed.run"
BATCHES = 100
"""The length of an epoch of ``epochs_script``."""


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    rounds: int
    save_every: int
    """The baseline's save interval, and the number of timed steps. The kill comes halfway between two saves."""
    steps: int
    """The number of steps over which the overhead at the automatic interval is measured."""
    epochs: int
    """The number of timed epochs of ``epochs_script``."""
    layers: int
    """The number of layers in ``snapshot_script``, whose model has 135 M parameters with 30."""


FULL, QUICK = (
    Scale(rounds=3, save_every=10, steps=40, epochs=4, layers=30),
    Scale(rounds=1, save_every=4, steps=10, epochs=2, layers=2),
)


class Measured(NamedTuple):
    """The step time, peak memory and time lost to a kill in one run."""

    step_s: float
    memory_gib: float
    lost_s: float


class Pace(NamedTuple):
    """The mean time of a step, and the share of it that passes between the end of one step and the start of the next."""

    step_s: float
    share: float


class Launch(Run):
    """One run of the script, which also records when each step starts."""

    def __init__(self, place: Path) -> None:
        super().__init__(place)
        self.arguments = [f"--stamps={self.stamps}", f"--begins={self.begins}"]

    async def measure(self, save_every: int) -> Measured:
        """Time the steps from one save to the next, and then kill a rank."""
        first, last = WARM_UP_STEPS, WARM_UP_STEPS + save_every
        reached = save_every * -(-last // save_every) + save_every // 2
        stamps = await self.until(lambda stamp: stamp.step >= reached)
        ends = {stamp.step: stamp.at_s for stamp in stamps}
        step_s = (ends[last] - ends[first]) / save_every
        memory_gib = self.peak_gib
        victim, killed_s = stamps[-1], time.monotonic()
        os.kill(victim.pid, signal.SIGKILL)
        stamps = await self.until(
            lambda stamp: stamp.pid != victim.pid and stamp.step > victim.step
        )
        if next(stamp.step for stamp in stamps if stamp.pid != victim.pid) == 1:
            raise Broken("the script began again at its first step")
        return Measured(step_s, memory_gib, stamps[-1].at_s - killed_s - step_s)

    async def share_between_steps(self, steps: int, first: int = WARM_UP_STEPS) -> float:
        """Return the fraction of time spent between the end of one step and the start of the next."""
        last = first + steps
        ends = {
            stamp.step: stamp.at_s for stamp in await self.until(lambda stamp: stamp.step >= last)
        }
        begins = {
            stamp.step: stamp.at_s for stamp in stamps_in(self.begins) if stamp.rank == VICTIM_RANK
        }
        between_s = sum(begins[step + 1] - ends[step] for step in range(first, last))
        return between_s / (ends[last] - ends[first])


async def every_step(bench: Bench[Scale]) -> list[Row]:
    """Compare a memory snapshot after every step with a periodic ``async_save``."""
    ours, baseline, every = list[Measured](), list[Measured](), bench.scale.save_every
    async with cluster_at(bench.directory) as cluster:
        for number in range(bench.scale.rounds):
            async with _by_torchrun(bench.directory / f"torchrun-{number}", every) as launch:
                baseline.append(await launch.measure(every))
            async with _by_us(cluster, bench.directory / f"ours-{number}", every="1") as launch:
                ours.append(await launch.measure(every))
            bench.say(f"ours: {ours[-1]}; torchrun: {baseline[-1]}")
    peer = f"torchrun, async_save every {every} steps"
    quantities = (
        ("a calm step, with a snapshot after each", "s"),
        ("the host's memory at its peak", "GiB"),
        (f"time lost to kill -9 of 1 of {RANKS} ranks", "s"),
    )
    return [
        compare(what, unit, "lower", ours=own, peer_name=peer, peer=other)
        for (what, unit), own, other in zip(
            quantities, zip(*ours, strict=True), zip(*baseline, strict=True), strict=True
        )
    ]


async def interval(bench: Bench[Scale]) -> list[Row]:
    """Measure the overhead of memory snapshots at the interval that the job chooses."""
    shares = []
    async with cluster_at(bench.directory) as cluster:
        for number in range(bench.scale.rounds):
            async with _by_us(cluster, bench.directory / f"chosen-{number}", every="") as launch:
                shares.append(await launch.share_between_steps(bench.scale.steps))
    what = "the share of time for snapshots at the chosen interval"
    return [alone(what, shares, unit="1", aim=SHARE_AIM)]


async def epochs(bench: Bench[Scale]) -> list[Row]:
    """Compare an undisturbed step of loops over epochs and batches, at the default interval, with torchrun's."""
    runs: dict[str, list[Pace]] = {OURS: [], TORCHRUN: []}
    for number in range(bench.scale.rounds):
        for launcher in (OURS, TORCHRUN) if number % 2 else (TORCHRUN, OURS):
            place = bench.directory / f"epochs-{launcher}-{number}"
            runs[launcher].append(await _pace(launcher, place, bench.scale.epochs))
        bench.say(f"ours: {runs[OURS][-1]}; torchrun: {runs[TORCHRUN][-1]}")
    (own_s, own_shares), (peer_s, peer_shares) = (
        zip(*paces, strict=True) for paces in runs.values()
    )
    added = [own - peer for own, peer in zip(own_shares, peer_shares, strict=True)]
    what = "a calm step of loops over epochs and batches"
    return [
        compare(what, "s", "lower", ours=own_s, peer_name="torchrun", peer=peer_s, aim=STEP_AIM),
        alone("the share of time that they add between steps", added, unit="1", aim=SHARE_AIM),
    ]


async def kept_state(bench: Bench[Scale]) -> list[Row]:
    """Compare the time from a signal to a whole state in ``--state-dir`` with writing as many bytes."""
    ours, plain = list[state.Timed](), list[float]()
    for number in range(bench.scale.rounds):
        ours.append(await state.signal_to_disk(bench.directory / f"state-{number}", RANKS))
        plain.append(state.write_with_fsync_s(bench.directory / "plain", ours[-1].size_bytes))
        bench.say(f"ours: {ours[-1]}; write and fsync: {plain[-1]:.2f} s")
    snapshots_s, totals_s, _ = zip(*ours, strict=True)
    what, peer = "from SIGTERM to the state on disk, 135 M parameters", "write and fsync"
    return [
        compare(what, "s", "lower", ours=totals_s, peer_name=peer, peer=plain, aim=STATE_AIM),
        alone("the part of that until the snapshot is taken", snapshots_s, unit="s"),
    ]


async def hold_up(bench: Bench[Scale]) -> list[Row]:
    """Compare how long a routine snapshot holds the script up with a plain copy of the rank's share.

    An interval of 1 has its own rows, because the script then computes all digests itself.
    """
    rows, layouts = [], (("FSDP2", ()), ("DDP", ("--ddp",)))
    for every, (name, arguments) in itertools.product((2, 1), layouts):
        first, steps = 1 + (WARM_UP_STEPS - 1) * every, []
        count = first + every * (bench.scale.save_every // 2)
        for number in range(bench.scale.rounds):
            place = bench.directory / f"hold-up-{name}-{every}-{number}"
            found = await _timings(bench, OURS, place, ("--copies", *arguments), count, str(every))
            steps += found[first::every]
        _, held_s, held_cpu_s, copy_s, copy_cpu_s = map(median, zip(*steps, strict=True))
        what = (
            f"a snapshot with {name} at an interval of {every}, in plain copies of the rank's share"
        )
        note = f"{held_s:.2f} s against {copy_s:.2f} s; in CPU time {held_cpu_s / copy_cpu_s:.2f} copies"
        ratios = [step.boundary_s / step.copy_s for step in steps]
        rows.append(alone(what, ratios, unit="1", aim=HOLD_UP_AIM, note=note))
    return rows


async def first_steps(bench: Bench[Scale]) -> list[Row]:
    """Compare the first steps with DDP, during which the snapshots get their memory, with torchrun's."""
    totals_s: dict[str, list[float]] = {OURS: [], TORCHRUN: []}
    held_s = []
    for number in range(bench.scale.rounds):
        for launcher in (OURS, TORCHRUN) if number % 2 else (TORCHRUN, OURS):
            place = bench.directory / f"first-steps-{launcher}-{number}"
            steps = await _timings(bench, launcher, place, ("--ddp",), FIRST_STEPS + 1)
            totals_s[launcher].append(steps[-1].began_s - steps[0].began_s)
            if launcher == OURS:
                held_s.append(sum(step.boundary_s for step in steps[1:]))
                bench.say(f"between steps: {[round(step.boundary_s, 2) for step in steps[1:]]}")
    what, own, peer = f"the first {FIRST_STEPS} steps", totals_s[OURS], totals_s[TORCHRUN]
    return [
        compare(what, "s", "lower", ours=own, peer_name="torchrun", peer=peer),
        alone("the part of that for which snapshots hold the script up", held_s),
    ]


async def _timings(
    bench: Bench[Scale],
    launcher: str,
    place: Path,
    arguments: tuple[str, ...],
    steps: int,
    every: str = "",
) -> list[snapshots.Timing]:
    """Run ``snapshot_script``, without standby processes because their imports would take the ranks' cores."""
    options = ["--standalone", "--nproc-per-node", str(RANKS)]
    options += ["--no-standby"] * (launcher == OURS)
    arguments += (f"--layers={bench.scale.layers}",)
    return await snapshots.timings(place, options, arguments, steps, launcher, every)


async def _pace(launcher: str, place: Path, epochs: int) -> Pace:
    """Time whole epochs of ``epochs_script``, after the first."""
    launch, first, last = Launch(place), BATCHES, (1 + epochs) * BATCHES
    options = ("--standalone", "--nproc-per-node", str(RANKS))
    script = (f"{__package__}.epochs_script", *launch.arguments, f"--batches={BATCHES}")
    with tempfile.TemporaryDirectory() as temporary:  # it is killed before it can clean up
        environ = {"TMPDIR": temporary, **NO_REHEARSAL}
        async with torchrun.launched(options, script, place, environ, launcher):
            share = await launch.share_between_steps(last - first, first)
    ends = {
        stamp.step: stamp.at_s for stamp in stamps_in(launch.stamps) if stamp.rank == VICTIM_RANK
    }
    return Pace((ends[last] - ends[first]) / (last - first), share)


@asynccontextmanager
async def _by_torchrun(place: Path, save_every: int) -> AsyncIterator[Launch]:
    launch = Launch(place)
    saves = (f"--saves={place}/saves", f"--save-every={save_every}")
    script = ("bench.real.programs.loop", *launch.arguments, *saves)
    async with restarted_by_torchrun(script, RANKS, place):
        yield launch


@asynccontextmanager
async def _by_us(cluster: LocalCluster, place: Path, *, every: str) -> AsyncIterator[Launch]:
    """Run the script as a DistroML job, without standby processes because torchrun has none."""
    launch = Launch(place)
    fields: dict[str, Any] = {"env": {"DISTROML_SNAPSHOT_EVERY": every}, "standby": False}
    async with submitted(cluster, SCRIPT, [*launch.arguments, "--steps"], RANKS, place, **fields):
        yield launch


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {
    "every-step": every_step,
    "interval": interval,
    "epochs": epochs,
    "state": kept_state,
    "hold-up": hold_up,
    "first-steps": first_steps,
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
