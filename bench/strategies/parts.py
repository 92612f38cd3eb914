"""The parts of ``bench strategies``. They are not in ``__init__``, which a baseline imports in its timed restart."""

from __future__ import annotations

from pathlib import Path

from bench.parts import Part, Say, run_parts, with_rounds
from bench.strategies import costs, gpt, kills, link
from bench.strategies.workload import FULL, QUICK, Scale
from bench.table import Row

OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {
    "costs": costs.measure,
    "kill": kills.measure,
    "link": link.measure,
    "gpt": gpt.measure,
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
