"""The parts of ``bench health``."""

from __future__ import annotations

from pathlib import Path

from bench.health import alarms, costs, flips, slow_ranks
from bench.health.workload import FULL, QUICK, Scale
from bench.parts import Part, Say, run_parts, with_rounds
from bench.table import Row

OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {
    "costs": costs.measure,
    "flips": flips.measure,
    "alarms": alarms.measure,
    "slow": slow_ranks.measure,
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
