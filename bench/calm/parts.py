"""Compares unmarked and marked runs of ``train`` under ``distroml-run`` with runs under torchrun, in turns."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from pathlib import Path

from msgspec import Struct

from bench.calm.runs import KINDS, STANDBYS, Measured, measure
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.table import Aim, Row, alone, figure, median

PEER, UNMARKED, MARKED = "torchrun", "unmarked", "marked"
LAUNCHERS = {PEER: "torch.distributed.run", UNMARKED: "distroml.launcher", MARKED: "distroml.launcher"}  # fmt: skip
STEP_AIMS = {UNMARKED: Aim("ours", "<=", 1.03), MARKED: Aim("ours", "<=", 1.05)}
CPU_AIM, CHORE_AIM = Aim("ours", "<", 1), Aim("ours", "<=", 1.2)
CHORES = {
    "copying_s": "deepcopy",
    "creating_s": "creating small files",
    "rewriting_s": "rewriting small files",
}
SMALL_TENSORS = 4096
TIMES = "× torchrun"

Runs = dict[str, list[Measured]]


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    rounds: int
    steps: int


FULL = Scale(rounds=3, steps=7000)
"""Its runs last beyond the imports of the standby processes."""
QUICK = Scale(rounds=1, steps=2800)


async def defaults(bench: Bench[Scale]) -> list[Row]:
    """Measure a step, the processes beside the ranks, and plain Python, with every default."""
    runs = await _in_turns(bench, (PEER, UNMARKED, MARKED))
    return [
        row
        for rows in (_step_rows, _cpu_rows, _chore_rows)
        for side in (UNMARKED, MARKED)
        for row in rows(side, runs)
    ]


async def tensors(bench: Bench[Scale]) -> list[Row]:
    """Measure a marked step of a script whose variables hold thousands of small tensors, which snapshots take long over."""
    runs = await _in_turns(bench, (PEER, MARKED), f"--tensors={SMALL_TENSORS}")
    return _step_rows(MARKED, runs, f"{MARKED}, {SMALL_TENSORS:,} small tensors")


async def _in_turns(bench: Bench[Scale], sides: Sequence[str], *arguments: str) -> Runs:
    """Run each side once in each round. Another one begins each round, so that a drift favors none."""
    runs: Runs = {side: [] for side in sides}
    for number in range(bench.scale.rounds):
        for turn in range(number, number + len(sides)):
            side = sides[turn % len(sides)]
            place, marks = bench.directory / f"{side}-{number}", ["--marked"] * (side == MARKED)
            place.mkdir()
            run = await measure(LAUNCHERS[side], place, bench.scale.steps, *arguments, *marks)
            runs[side].append(run)
            bench.say(
                f"round {number + 1}, {side}: {figure(1e3 * run.step_s)} ms per step, "
                f"{figure(sum(run.cpu_percent.values()))} % of a core beside the ranks"
            )
    return runs


def _ratios(side: str, runs: Runs, value: Callable[[Measured], float]) -> list[float]:
    return [value(own) / value(peer) for own, peer in zip(runs[side], runs[PEER], strict=True)]


def _step_rows(side: str, runs: Runs, label: str = "") -> list[Row]:
    label, peer_ms = label or side, 1e3 * median([run.step_s for run in runs[PEER]])
    added = [
        own.waiting_percent - peer.waiting_percent
        for own, peer in zip(runs[side], runs[PEER], strict=True)
    ]
    return [
        alone(
            f"{label}: the mean step",
            _ratios(side, runs, lambda run: run.step_s),
            unit=TIMES,
            aim=STEP_AIMS[side],
            note=f"torchrun's step takes {figure(peer_ms)} ms",
        ),
        alone(
            f"{label}: the same at equal speed of the machine",
            _ratios(side, runs, lambda run: run.step_in_forwards),
            unit=TIMES,
        ),
        alone(f"{label}: a rank's added wait for a core", added, unit="% of the time"),
    ]


def _cpu_rows(side: str, runs: Runs) -> list[Row]:
    shares = [run.cpu_percent for run in runs[side]]
    peer = median([sum(run.cpu_percent.values()) for run in runs[PEER]])
    unit = "% of a core"
    return [
        alone(
            f"{side}: our processes in the last sixth",
            [run.late_cpu_percent for run in runs[side]],
            unit=unit,
            aim=CPU_AIM,
            note=f"torchrun's own process uses {figure(peer)} %",
        ),
        alone(
            f"{side}: in the whole run, but for {STANDBYS}",
            [sum(share.values()) - share[STANDBYS] for share in shares],
            unit=unit,
            aim=CPU_AIM,
        ),
        *(
            alone(f"{side}:   {kind}", [share[kind] for share in shares], unit=unit)
            for kind in KINDS
        ),
    ]


def _chore_rows(side: str, runs: Runs) -> list[Row]:
    def row(name: str) -> Row:
        ratios = _ratios(side, runs, lambda run: run.chores[name])
        return alone(f"{side}: {CHORES[name]}", ratios, unit=TIMES, aim=CHORE_AIM)

    return [row(name) for name in CHORES]


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {"defaults": defaults, "tensors": tensors}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
