"""Benchmark of how costs grow with the number of steps, jobs and ranks, compared with an earlier version.

It measures CPU time and bytes, which other load on the machine barely affects. Each curve runs in a separate process,
once with the current package and once with the earlier one from git.
"""

from __future__ import annotations

import asyncio
import json
import math
import os
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from msgspec import Struct

from bench.parts import Bench, Part, Say, run_parts
from bench.processes import Broken
from bench.table import Row, compare, median
from tests.compat.versions import AT_LEVEL_2, ROOT, NotInClone, package_at

TIMEOUT_S = 900.0
PROGRAM = Path(__file__).with_name("scale_process.py")


class Curve(Struct, frozen=True):
    """A quantity and the sizes at which it is measured."""

    quantity: str
    """The row label, with ``{}`` as a placeholder for the size."""
    unit: str
    sizes: tuple[int, ...]
    quick: tuple[int, ...]


CURVES = {
    "plot": Curve("plot of a job of {} steps, two in turn", "s", (10_000, 100_000, 1_000_000), (1000, 10_000)),
    "turn": Curve("turn of the coordinator, {} running jobs", "ms", (10, 30, 100, 300), (10, 100)),
    "submit": Curve("applying a submit, {} jobs", "ms", (100, 10_000, 20_000), (100, 20_000)),
    "keys": Curve("rendezvous keys passed on, {} ranks", "MB", (64, 256, 1024), (64, 256)),
}  # fmt: skip


def exponent(values: Mapping[int, float]) -> float:
    """Return the exponent k for which cost grows as size**k between the smallest and the largest size."""
    low, high = min(values), max(values)
    return math.log(values[high] / values[low]) / math.log(high / low)


async def _measured(curve: str, sizes: tuple[int, ...], package: Path) -> dict[int, list[float]]:
    """Measure a curve with the given copy of the package, and return the values by size."""
    environ = {**os.environ, "PYTHONPATH": str(package), "PYTHONSAFEPATH": "1"}
    process = await asyncio.create_subprocess_exec(
        sys.executable, str(PROGRAM), curve, *map(str, sizes),
        env=environ, stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        async with asyncio.timeout(TIMEOUT_S):
            out, errors = await process.communicate()
    except TimeoutError:
        raise Broken(f"{curve} took more than {TIMEOUT_S:g} s") from None
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    if process.returncode:
        raise Broken(f"{curve} ended with {process.returncode}: {errors.decode()[-2000:]}")
    return {int(size): values for size, values in json.loads(out).items()}


async def _rows(name: str, bench: Bench[bool]) -> list[Row]:
    curve = CURVES[name]
    sizes = curve.quick if bench.scale else curve.sizes
    bench.say(f"{name}: this version")
    ours = await _measured(name, sizes, ROOT)
    growth = f"grows with the size to the power of {exponent(_medians(ours)):.1f}"
    peer: dict[int, list[float]] = {}
    try:
        package = package_at(AT_LEVEL_2).path
    except NotInClone as error:
        growth += f"; without a peer: {error}"
    else:
        bench.say(f"{name}: the version of then")
        peer = await _measured(name, sizes, package)
        growth += f", and {exponent(_medians(peer)):.1f} at {AT_LEVEL_2}"
    return [
        compare(
            curve.quantity.format(f"{size:,}"),
            curve.unit,
            "lower",
            ours=ours[size],
            peer_name=AT_LEVEL_2 if peer else "",
            peer=peer.get(size, []),
            note=growth if size == max(sizes) else "",
        )
        for size in sizes
    ]


def _medians(values: Mapping[int, list[float]]) -> dict[int, float]:
    return {size: median(samples) for size, samples in values.items()}


PARTS: dict[str, Part[bool]] = {name: partial(_rows, name) for name in CURVES}


async def run(
    quick: bool, directory: Path, say: Say, only: tuple[str, ...] = ()
) -> tuple[list[Row], list[str]]:
    """Run all parts, or those in ``only``. Return the result rows and a message for each failed part."""
    return await run_parts(PARTS, only, quick, directory, say)
