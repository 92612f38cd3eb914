"""The parts of ``bench gpus``, one for each user, and their aims."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

from msgspec import Struct

from bench.gpus import runs
from bench.gpus.counts import Counts, Fault
from bench.gpus.users import USERS, User, repeated_s, restart_s
from bench.parts import Bench, Part, Say, run_parts, with_rounds
from bench.processes import Broken
from bench.table import Aim, Row, compare
from tests.hollow.building import ENVIRONMENT, library

Counted = Mapping[Fault, Counts]
AIMS = {fault: Aim("ratio", ">=", 4) for fault in (Fault.LINK, Fault.HOST)}
COUNTED = {
    "replaced": "ranks in another process",
    "started": "processes that start",
    "setups": "setups that run",
}


class Scale(Struct, frozen=True, kw_only=True):
    """The repetitions of this benchmark."""

    rounds: int
    patience_s: float
    """How long torchrun's hang is watched. It would last for torch's timeout of ten minutes."""


FULL, QUICK = Scale(rounds=2, patience_s=120), Scale(rounds=1, patience_s=10)


async def recoveries(user: User, bench: Bench[Scale]) -> list[Row]:
    """Count a user's recoveries under both launchers. These run at the same time, since they mostly wait."""
    if not (ENVIRONMENT / ".installed").exists():
        raise Broken("this needs torch's CUDA build: run 'make cuda'")
    library()
    patience_s = {runs.OURS: runs.TIMEOUT_S / 2, runs.TORCHRUN: bench.scale.patience_s}
    counted: dict[str, list[Counted]] = {launcher: [] for launcher in patience_s}

    async def count(launcher: str) -> None:
        for number in range(bench.scale.rounds):
            place = bench.directory / f"{launcher}-{number}"
            counts = await runs.count(user, launcher, place, patience_s[launcher], bench.say)
            counted[launcher].append(counts)

    try:
        async with asyncio.TaskGroup() as group:
            for launcher in counted:
                group.create_task(count(launcher))
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
    return [row for fault in user.faults for row in rows_of(user, fault, *counted.values())]


def rows_of(
    user: User, fault: Fault, ours: Sequence[Counted], peer: Sequence[Counted]
) -> list[Row]:
    """Return what was counted for a fault in each round, and the times that are calculated from it."""

    def row(quantity: str, unit: str, own: list[float], other: list[float], aim: Aim | None = None, note: str = "") -> Row:  # fmt: skip
        what = f"{user.name}, {fault}: {quantity}"
        return compare(what, unit, "lower", ours=own, peer_name="torchrun", peer=other, aim=aim, note=note)  # fmt: skip

    sides = [[counted[fault] for counted in side] for side in (ours, peer)]
    unfinished = [
        f"{name} waited for more than this, and is taken to recover after the timeout as from a failed link"
        for name, side in zip(("DistroML", "torchrun"), sides, strict=True)
        if any(counts.is_cut_short for counts in side)
    ]
    own, other = ([counts.waited_s for counts in side] for side in sides)
    rows = [row("waiting", "s", own, other, note="; ".join(unfinished))]
    for field, quantity in COUNTED.items():
        own, other = (
            [getattr(counts, field) for counts in side if not counts.is_cut_short] for side in sides
        )
        if own:
            rows.append(row(quantity, f"of {runs.RANKS}", own, other))
    own = [restart_s(user, fault, counted, has_snapshots=True) for counted in ours]
    other = [restart_s(user, fault, counted, has_snapshots=False) for counted in peer]
    rows.append(row("the restart, calculated", "s", own, other, AIMS.get(fault)))
    own = [lost_s + repeated_s(user, has_snapshots=True) for lost_s in own]
    other = [lost_s + repeated_s(user, has_snapshots=False) for lost_s in other]
    return [*rows, row("with repeated steps, calculated", "s", own, other)]


OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {name: partial(recoveries, user) for name, user in USERS.items()}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts or those named, and return their rows and a line for each that failed."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
