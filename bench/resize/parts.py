"""Compares going on with two of three hosts with recoveries of two ranks at the same size."""

from __future__ import annotations

from functools import partial
from pathlib import Path

from msgspec import Struct

from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.resize.hosts import replaced_s, resized
from bench.table import Aim, Row, compare

SHRINK_AIM = Aim("ratio", ">=", 0.667)
"""A shrink takes at most 1.5 times as long as a restart. Nothing is allowed for the bytes that it moves."""


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    rounds: int
    layers: int
    """Each has 4.2 M parameters, and 50 MB of state."""


FULL, QUICK = Scale(rounds=3, layers=16), Scale(rounds=1, layers=2)


async def resize(name: str, bench: Bench[Scale], *, is_warm: bool = False) -> list[Row]:
    """Measure a shrink and a growth, beside a lost host that a spare replaces, and beside a killed rank."""
    arguments = [f"--layers={bench.scale.layers}", *["--ddp"] * (name == "DDP")]
    runs, replaced = [], []
    for number in range(bench.scale.rounds):
        ours, peer = (bench.directory / f"{side}-{number}" for side in ("resized", "replaced"))
        runs.append(run := await resized(ours, arguments, is_warm=is_warm))
        replaced.append(await replaced_s(peer, arguments, is_warm=is_warm))
        bench.say(
            f"{name}, round {number + 1}: shrink {run.shrink_s:.2f} s, spare {replaced[-1]:.2f} s, "
            f"killed rank {run.killed_rank_s:.2f} s, growth {run.growth_s:.2f} s"
        )
    row = partial(compare, unit="s", better="lower")
    shrink = partial(row, f"{name}: from 3 ranks to 2", ours=[run.shrink_s for run in runs])
    spare = "a lost host of 2, with a spare"
    return [
        shrink(peer_name=spare, peer=replaced, aim=None if is_warm else SHRINK_AIM),
        shrink(peer_name="a killed rank of 2", peer=[run.killed_rank_s for run in runs]),
        row(f"{name}: from 2 ranks to 3", ours=[run.growth_s for run in runs], peer_name=spare, peer=replaced),
    ]  # fmt: skip


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {
    "fsdp2": partial(resize, "FSDP2"),
    "ddp": partial(resize, "DDP"),
    "warm": partial(resize, "FSDP2 with rehearsals", is_warm=True),
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
