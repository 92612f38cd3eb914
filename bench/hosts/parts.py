"""The parts of ``bench hosts``."""

from __future__ import annotations

from pathlib import Path

from bench.hosts import history, leader, real_nodes, restart
from bench.hosts.scale import FULL, QUICK, Scale
from bench.parts import Part, Say, run_parts, with_rounds
from bench.table import Row

OPTIONS = frozenset({"rounds"})
PARTS: dict[str, Part[Scale]] = {
    "rest": leader.rest,
    "large": leader.large,
    "turn": leader.turn,
    "submits": leader.submits,
    "history": history.history,
    "restart": restart.restart,
    "real": real_nodes.real,
}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = (), rounds: int | None = None
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(QUICK if quick else FULL, rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
