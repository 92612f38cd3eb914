"""The parts of ``bench real`` that kill ranks at random moments under ``distroml-run`` with every default.

Each side runs once. A few kills say little about the mean of the repeated work, which varies between nothing and a whole
interval. That mean is therefore calculated from the measured interval, and added to the measured recovery.
"""

from __future__ import annotations

import os
import random
import shutil
import signal
import time
from pathlib import Path
from statistics import fmean
from typing import NamedTuple

from bench import torchrun
from bench.launchers import restarted_by_torchrun, stamps_in
from bench.parts import Bench
from bench.processes import Broken
from bench.real import losses
from bench.real.finetunes import RANKS
from bench.real.losses import Loss, Saving, Step
from bench.real.recoveries import Workload, arguments_of, model_of
from bench.real.scale import Scale
from bench.real.timing import VICTIM_RANK, Run
from bench.table import Aim, Row, alone, compare
from distroml.runtime.script.inside.restore.rollback.plans import COST_SHARE

LAUNCHER, PEER = "distroml.launcher", "torchrun"
SEED = 0
OWN_SETTLING, PEER_SETTLING = 5, 2
"""The steps after a kill whose delay counts as recovery. Ours include the snapshots with which a new process begins."""
PEER_SAVES, LEAST_SAVE_EVERY = 4, 6
"""The saves before the peer's first kill, and the fewest steps between them."""
RESUMES_ON_CPU = {"ACCELERATE_TORCH_DEVICE": "cpu"}
"""Without this variable, Trainer cannot load its checkpoint on CPUs."""


class Side(NamedTuple):
    """The measurements of one launcher's run."""

    step_s: float
    saving: Saving | None
    """None under ``--in-place``, which needs no snapshot."""
    losses: list[Loss]
    memory_gib: float
    last_step: int
    weights: list[str]
    """The digest of each rank's weights after ``last_step``."""


async def random_kills(workload: Workload, bench: Bench[Scale]) -> list[Row]:
    """Compare all the time that a kill costs with that of torchrun and checkpoints. Fail if the final weights differ."""
    if changed := [name for name in os.environ if name.startswith("DISTROML_")]:
        raise Broken(f"unset {', '.join(changed)} to measure the defaults")
    model_of(workload, bench)  # first, so that its memory does not count
    ours = await _ours(workload, bench)
    peer = await _peer(workload, bench, ours.last_step)
    rows = rows_of(workload, ours, peer)
    if ours.weights != peer.weights:
        raise Broken(f"the weights after step {ours.last_step} differ from {PEER}'s")
    bench.say(f"the weights after step {ours.last_step} equal {PEER}'s, bit for bit")
    return rows


def rows_of(workload: Workload, ours: Side, peer: Side) -> list[Row]:
    """Return the rows of a workload, with the peer at the interval that slows it as much as DistroML is slowed."""
    assert peer.saving is not None
    if ours.saving is None:
        # Recovery in place may be no slower than torchrun. The peer then gets the share that snapshots may take.
        slowdown = max(COST_SHARE, ours.step_s / peer.step_s - 1)
        repeated_s, own = fmean(loss.repeated_s for loss in ours.losses), "takes no snapshot"
    else:
        slowdown, repeated_s = ours.saving.slowdown, ours.saving.repeated_s
        own = _described(ours.saving)
    saving = peer.saving.slowing_by(slowdown)
    recovery_s, peer_recovery_s = (
        fmean(loss.recovery_s for loss in side.losses) for side in (ours, peer)
    )
    what = f"{workload.name}, every default"

    def row(quantity: str, unit: str, own: float, other: float, note: str = "", aim: Aim | None = None) -> Row:  # fmt: skip
        return compare(f"{what}: {quantity}", unit, "lower", ours=[own], peer_name=PEER, peer=[other], note=note, aim=aim)  # fmt: skip

    lost_s, peer_lost_s = recovery_s + repeated_s, peer_recovery_s + saving.repeated_s
    share = f"{lost_s / peer_lost_s:.2f} of {PEER}'s; the sum of the next two rows"
    intervals = (
        f"calculated as half an interval and a save's lag; at a slowdown of {slowdown:.1%}, "
        f"DistroML {own}, and {PEER} {_described(saving)}"
    )
    aim = Aim("ratio", ">=", 10 if workload.is_trainer else 2)
    totals_s = [loss.total_s for loss in ours.losses]
    each = "the mean of " + ", ".join(f"{total_s:.1f}" for total_s in totals_s)
    return [
        row("time lost to a kill", "s", lost_s, peer_lost_s, share, aim),
        row("the recovery", "s", recovery_s, peer_recovery_s),
        row("repeated work", "s", repeated_s, saving.repeated_s, intervals),
        alone(f"{what}: time lost to this run's kills", [fmean(totals_s)], note=each),
        row("peak memory", "GiB", ours.memory_gib, peer.memory_gib),
        row("a step without a save", "s", ours.step_s, peer.step_s),
    ]


def _described(saving: Saving) -> str:
    return f"pays {saving.cost_s:.2f} s every {saving.interval_s:.0f} s, with a lag of {saving.lag_s:.1f} s"


async def _ours(workload: Workload, bench: Bench[Scale]) -> Side:
    run, scale, draw = Run(bench.directory / "ours"), bench.scale, random.Random(SEED)
    options = ["--standalone", "--nproc-per-node", str(RANKS), *["--in-place"] * workload.is_trainer]  # fmt: skip
    script = [*_script(workload, bench, run), *["--steps"] * (not workload.is_trainer)]
    async with torchrun.launched(
        options, script, run.folder, {}, LAUNCHER, polls_fast=False, max_restarts=None
    ):
        await _pass(run, scale.calm_s)
        await run.until(lambda stamp: stamp.step > OWN_SETTLING)
        if not workload.is_trainer:
            await run.until(lambda _: len(losses.snapshots_in(_steps(run))) >= 2)
        steps = _steps(run)
        saves = [] if workload.is_trainer else losses.snapshots_in(steps)
        step_s = losses.usual_step_s(steps, saves)
        bench.say(f"a step takes {step_s:.2f} s; snapshots after {[save.step for save in saves]}")
        lost = []
        for _ in range(scale.rounds):
            await _pass(run, draw.uniform(0, scale.kill_within_s))
            lost.append(await _kill(bench, run, step_s, OWN_SETTLING))
        newest = (await run.until(lambda _: True))[-1].step
        last_step = max(newest + 2, (PEER_SAVES + 1) * LEAST_SAVE_EVERY)
        run.ask_for_weights(last_step)
        weights = await run.weights(last_step, RANKS)
    saving = losses.saving_of(steps, saves) if saves else None
    return Side(step_s, saving, lost, run.peak_gib, last_step, weights)


async def _peer(workload: Workload, bench: Bench[Scale], last_step: int) -> Side:
    """Run the peer up to ``last_step``. It saves often, to time several saves, and is killed soon after the last of them."""
    run, draw = Run(bench.directory / PEER), random.Random(SEED)
    every, folder = last_step // (PEER_SAVES + 1), run.folder / "out"
    script = [*_script(workload, bench, run), f"--save-every={every}"]
    script += [] if workload.is_trainer else [f"--saves={folder}"]
    run.ask_for_weights(last_step)

    def saves() -> list[losses.Save]:
        steps = _steps(run)
        if workload.is_trainer:  # its saves end before the next step begins
            paused = (step for step in steps if (step.number - 1) % every == 0)
            return losses.checkpoints_in(steps, {step.number - 1: step.began_s for step in paused})
        return losses.checkpoints_in(steps, _completed_s(folder))

    async with restarted_by_torchrun(script, RANKS, run.folder, RESUMES_ON_CPU):
        await run.until(lambda stamp: stamp.step > every and len(saves()) >= PEER_SAVES)
        timed, steps = saves(), _steps(run)
        step_s, saving = losses.usual_step_s(steps, timed), losses.saving_of(steps, timed)
        bench.say(f"{PEER}: a step takes {step_s:.2f} s, and a save costs {saving.cost_s:.2f} s")
        lost = []
        for _ in range(bench.scale.rounds):
            await _pass(run, draw.uniform(0, step_s))
            lost.append(await _kill(bench, run, step_s, PEER_SETTLING))
        weights = await run.weights(last_step, RANKS)
    shutil.rmtree(folder, ignore_errors=True)
    return Side(step_s, saving, lost, run.peak_gib, last_step, weights)


def _script(workload: Workload, bench: Bench[Scale], run: Run) -> list[str]:
    output = [f"--output={run.folder}/out"] if workload.is_trainer else []
    module = f"{__package__}.programs.{workload.program}"
    return [module, *arguments_of(workload, bench, run), f"--begins={run.begins}", *output]


def _steps(run: Run) -> list[Step]:
    ends, begins = (
        [stamp for stamp in stamps_in(file) if stamp.rank == VICTIM_RANK]
        for file in (run.stamps, run.begins)
    )
    if len({stamp.pid for stamp in ends}) > 1:
        raise Broken("the ranks were restarted before the first kill")
    return losses.steps_of(begins, ends)


def _completed_s(folder: Path) -> dict[int, float]:
    """Return when each of torch's distributed checkpoints in a folder was complete, on the clock of the stamps."""
    offset_s = time.monotonic() - time.time()
    files = folder.glob("*/.metadata")
    return {int(file.parent.name): file.stat().st_mtime + offset_s for file in files}


async def _pass(run: Run, seconds: float) -> None:
    """Let a run train for some time, while its memory is watched."""
    ends_s = time.monotonic() + seconds
    await run.until(lambda _: time.monotonic() >= ends_s)


async def _kill(bench: Bench[Scale], run: Run, step_s: float, settling: int) -> Loss:
    """Kill a rank at once, and return the time lost until its replacement has completed ``settling`` steps."""
    pid = (await run.until(lambda _: True))[-1].pid
    os.kill(pid, signal.SIGKILL)
    killed_s = time.monotonic()
    first = (await run.until(lambda stamp: stamp.pid != pid))[-1]
    stamps = await run.until(lambda stamp: stamp.step >= first.step + settling - 1)
    if first.step == 1:
        raise Broken("the script began again at its first step")
    loss = losses.loss_of(stamps, pid, killed_s, step_s)
    bench.say(f"a kill: {loss.recovery_s:.1f} s of recovery, {loss.repeated_s:.1f} s repeated")
    return loss
