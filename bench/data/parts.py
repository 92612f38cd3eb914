"""The parts by name. Not in ``__init__``, which is imported in the peers' environment too."""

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
    """All parts, or those named: rows, and one line for each part that failed."""
    scale = with_rounds(replace(QUICK if quick else FULL, peers=peers), rounds, "rounds")
    return await run_parts(PARTS, only, scale, directory, say)
