"""Measures how the cost of registering and reading a dataset changes when one of its dimensions grows tenfold."""

from __future__ import annotations

import asyncio
import json
import shutil
from collections import defaultdict
from collections.abc import Callable
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import zstandard

from bench.data import costs, samples
from bench.data.costs import Cost
from bench.data.samples import Corpus
from bench.data.sides import Sides
from bench.data.workload import Scale
from bench.parts import Bench
from bench.table import Aim, Row, compare

TIMES = 10
AIM = Aim("ratio", ">=", 1 / (2 * TIMES))
"""The target ratio, which allows twice linear growth. Quadratic growth would yield 0.01."""
LEAST_MIB = 1.0
"""The floor for memory results. Smaller amounts vanish in the allocator's free memory."""


class Way(NamedTuple):
    """A dimension in which a dataset can grow, with its base size."""

    size: int
    write: Callable[[int, Path], None]
    """A function that writes a dataset of the given size into a new directory."""
    chunk_bytes: int = 2**20


def _files(count: int, directory: Path) -> None:
    directory.mkdir()
    for number in range(count):
        (directory / f"{number}.jsonl").write_text(f'{{"id": {number}}}\n' * 4)


def _rows(kind: str) -> Callable[[int, Path], None]:
    return lambda count, directory: samples.write(Corpus(1, count), kind, directory)


def _columns(kind: str) -> Callable[[int, Path], None]:
    def write(count: int, directory: Path) -> None:
        writer = {"parquet": "write_table", "csv": "write_csv"}[kind]
        directory.mkdir()
        getattr(import_module(f"pyarrow.{kind}"), writer)(
            _table(64, count), directory / f"a.{kind}"
        )

    return write


def _row_groups(count: int, directory: Path) -> None:
    directory.mkdir()
    parquet = import_module("pyarrow.parquet")
    parquet.write_table(_table(8 * count, 20), directory / "a.parquet", row_group_size=8)


def _table(rows: int, columns: int) -> Any:
    values = {f"x{at}": np.arange(rows) / 2 for at in range(columns)}
    return import_module("pyarrow").table({"id": np.arange(rows), **values})


def _compressed(count: int, directory: Path) -> None:
    directory.mkdir()
    for number in range(count):
        line = json.dumps({"id": number, "text": "word " * 2**12}) + "\n"
        (directory / f"{number}.jsonl.zst").write_bytes(zstandard.compress(line.encode() * 1024))


WAYS = {
    "files": Way(1000, _files),
    **{f"rows of {kind}": Way(4096, _rows(kind)) for kind in samples.KINDS},
    **{f"columns of {kind}": Way(500, _columns(kind)) for kind in ("parquet", "csv")},
    "row groups": Way(200, _row_groups, chunk_bytes=2**13),
    "compressed files of 20 MiB": Way(6, _compressed),
}


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Compare each large dataset ("ours") with the small one (the baseline). A ratio of 0.1 means linear growth."""
    rows = []
    for name, way in WAYS.items():
        size = max(1, way.size // bench.scale.shrunk)
        bench.say(f"growth: {size:,} and {TIMES * size:,} {name}")
        small, large = [await _costs(bench, way, count) for count in (size, TIMES * size)]
        for work in small:
            for what, unit, value in (
                ("CPU time", "ms", lambda cost: cost.cpu_s * 1000),
                ("memory", "MiB", lambda cost: max(LEAST_MIB, cost.peak_mib)),
            ):
                rows.append(
                    compare(
                        f"{TIMES * size:,} {name}: {what} to {work}",
                        unit,
                        "lower",
                        ours=list(map(value, large[work])),
                        peer_name=f"{size:,}",
                        peer=list(map(value, small[work])),
                        aim=AIM,
                    )
                )
    return rows


async def _costs(bench: Bench[Scale], way: Way, size: int) -> dict[str, list[Cost]]:
    sides, results = Sides(bench, module=costs.__name__), defaultdict(list)
    (home := bench.directory / "files").mkdir()
    await asyncio.to_thread(way.write, size, home / "place")
    await asyncio.to_thread(way.write, 2, home / "tiny")
    paths = {name: str(home / name) for name in ("place", "tiny", "index")}
    for _ in range(bench.scale.rounds):
        for work, more in (("register", {"chunk_bytes": way.chunk_bytes}), ("read", {})):
            results[work].append(Cost(*await sides.of_ours({}, work, **paths, **more)))
    shutil.rmtree(home)
    return results
