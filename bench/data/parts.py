"""The parts of ``bench data``. They are not in ``__init__``, which the baselines' environment also imports."""

from __future__ import annotations

import sys
from pathlib import Path

from msgspec.structs import replace

from bench.data import computing, fetching, growth, large_index, reading
from bench.data.workload import FULL, QUICK, Scale
from bench.parts import Part, Say, run_parts, with_rounds
from bench.table import Row

OPTIONS = frozenset({"peers", "rounds"})
PARTS: dict[str, Part[Scale]] = {
    "read": reading.epoch,
    "first": reading.first_batch,
    "fetch": fetching.measure,
    "placement": computing.placement,
    "seek": computing.seek,
    "index": computing.index,
    "growth": growth.measure,
    "large": large_index.measure,
}


async def run(
    quick: bool,
    directory: Path,
    say: Say,
    only: tuple[str, ...] = (),
    peers: str = sys.executable,
    rounds: int | None = None,
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    scale = with_rounds(replace(QUICK if quick else FULL, peers=peers), rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
