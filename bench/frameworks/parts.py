"""Compares a two-rank Trainer script on real nodes, with and without ``in_place``, and under torchrun."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from msgspec import Struct

from bench.frameworks.launches import RANKS, by_torchrun, by_us
from bench.live_job import cluster_at
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.table import Aim, Row, alone, compare, median

RECOVERY_AIM = Aim("ratio", ">=", 10)
STEP_AIM = Aim("ours", "<=", 1.05)


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    rounds: int
    steps: int
    """The number of timed steps in each undisturbed run."""


FULL, QUICK = Scale(rounds=5, steps=100), Scale(rounds=1, steps=15)


async def kill(bench: Bench[Scale]) -> list[Row]:
    """Compare in-place recovery from a killed rank with torchrun's restart of both ranks."""
    times: dict[bool, list[float]] = {True: [], False: []}
    async with cluster_at(bench.directory) as cluster:
        for in_place, directory in _in_turns(bench):
            launched = (
                by_us(cluster, directory, in_place=True, standby=True)
                if in_place
                else by_torchrun(directory)
            )
            async with launched as launch:
                times[in_place].append(await launch.recovery_s(in_place=in_place))
            bench.say(
                f"kill, {'in place' if in_place else 'torchrun'}: {times[in_place][-1]:.2f} s"
            )
    what, peer = f"Trainer: kill -9 of 1 of {RANKS} ranks to the next step", "torchrun, restarting"
    return [
        compare(
            what,
            "s",
            "lower",
            ours=times[True],
            peer_name=peer,
            peer=times[False],
            aim=RECOVERY_AIM,
        )
    ]


async def calm(bench: Bench[Scale]) -> list[Row]:
    """Measure the step overhead of ``in_place``. There is no standby process, whose imports would compete for CPU."""
    times: dict[bool, list[float]] = {True: [], False: []}
    async with cluster_at(bench.directory) as cluster:
        for in_place, directory in _in_turns(bench):
            async with by_us(cluster, directory, in_place=in_place, standby=False) as launch:
                times[in_place].append(await launch.step_s(bench.scale.steps))
            bench.say(f"calm, {'in place' if in_place else 'plain'}: {times[in_place][-1]:.4f} s")
    # The runs of one round are neighbors in time, so a machine that drifts changes both.
    ratios = [own / plain for own, plain in zip(times[True], times[False], strict=True)]
    note = f"{median(times[True]) * 1000:.1f} ms beside {median(times[False]) * 1000:.1f} ms"
    what = "Trainer: a calm step with --in-place, divided by one without"
    return [alone(what, ratios, unit="1", aim=STEP_AIM, note=note)]


def _in_turns(bench: Bench[Scale]) -> Iterator[tuple[bool, Path]]:
    """Yield (in_place, directory) for each run, alternating which mode goes first."""
    for number in range(bench.scale.rounds):
        for in_place in (False, True) if number % 2 else (True, False):
            directory = bench.directory / f"{number}-{in_place}"
            directory.mkdir()
            yield in_place, directory


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {"kill": kill, "calm": calm}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
