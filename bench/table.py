"""Benchmark results (medians, ratios and targets) and their output as a table or as JSON.

A ``ratio`` above 1 always means that DistroML is better: it is peer/ours for times and ours/peer for rates.
"""

from __future__ import annotations

import math
import operator
import os
import platform
import statistics
from collections.abc import Callable, Sequence
from importlib import metadata
from pathlib import Path
from typing import Literal

import msgspec
from msgspec import Struct
from msgspec.structs import replace
from rich.console import Console
from rich.table import Table

RUST_PEER = "a Rust peer reports"
"""The label of a baseline whose numbers are self-reported rather than measured here."""
Better = Literal["lower", "higher"]

_COMPARE: dict[str, Callable[[float, float], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">=": operator.ge,
    ">": operator.gt,
}


class Aim(Struct, frozen=True):
    """The target of a row, such as ``Aim("ratio", ">=", 0.95)``."""

    subject: Literal["ours", "ratio"]
    relation: Literal["<", "<=", ">=", ">"]
    value: float

    def met(self, ours: float, ratio: float | None) -> bool | None:
        """Return whether the target is met, or None if it needs a ratio and there is none."""
        judged = ours if self.subject == "ours" else ratio
        return None if judged is None else _COMPARE[self.relation](judged, self.value)

    def __str__(self) -> str:
        return f"{self.subject} {self.relation} {self.value:g}"


class Values(Struct, frozen=True):
    """One value per run, in the order in which they were measured."""

    ours: list[float]
    peer: list[float]


class Row(Struct, frozen=True, kw_only=True):
    """One quantity for DistroML and a baseline, each as the median of interleaved runs."""

    quantity: str
    unit: str
    ours: float
    peer_name: str
    peer: float | None
    ratio: float | None
    """The ratio of the medians, which is above 1 if DistroML is better."""
    aim: str
    aim_met: bool | None
    runs: int
    """The number of runs of the side that ran less often."""
    note: str = ""
    values: Values


class Report(Struct, frozen=True, kw_only=True):
    """The complete results of one benchmark run."""

    bench: str
    quick: bool
    started_at: str
    wall_s: float
    environment: dict[str, str | int | float]
    rows: list[Row]
    failures: list[str]
    """Parts that could not be measured, and why."""


def median(values: Sequence[float]) -> float:
    """Return the median. Raise ``ValueError`` if there are no values."""
    if not values:
        raise ValueError("there is no median of no values")
    return statistics.median(values)


def percentile(values: Sequence[float], share: float) -> float:
    """Return the nearest-rank percentile for the fraction ``share``. A share of 1.0 yields the maximum.

    Raises:
        ValueError: there is no value, or ``share`` is not in (0, 1].
    """
    if not values or not 0 < share <= 1:
        raise ValueError(f"there is no percentile {share:g} of {len(values)} values")
    return sorted(values)[math.ceil(share * len(values)) - 1]


def compare(
    quantity: str,
    unit: str,
    better: Better,
    *,
    ours: Sequence[float],
    peer_name: str,
    peer: Sequence[float],
    aim: Aim | None = None,
    note: str = "",
) -> Row:
    """Build a row that compares the median of DistroML's runs with that of a baseline's."""
    own, other = median(ours), median(peer) if peer else None
    ratio = None if other is None else _ratio(own, other, better)
    return Row(
        quantity=quantity,
        unit=unit,
        ours=own,
        peer_name=peer_name,
        peer=other,
        ratio=ratio,
        aim="" if aim is None else str(aim),
        aim_met=None if aim is None else aim.met(own, ratio),
        runs=min(len(ours), len(peer)) if peer else len(ours),
        note=note,
        values=Values(ours=list(ours), peer=list(peer)),
    )


def alone(
    quantity: str,
    values: Sequence[float],
    *,
    unit: str = "s",
    aim: Aim | None = None,
    note: str = "",
) -> Row:
    """Build a row without a baseline, for a quantity in which lower is better."""
    return compare(quantity, unit, "lower", ours=values, peer_name="", peer=[], aim=aim, note=note)


def percentiles(
    quantity: str, values: Sequence[float], *, unit: str = "s", **aims: Aim
) -> list[Row]:
    """Build rows for the p50, p99 and maximum of ``values``. ``aims`` takes the keys ``p50``, ``p99`` and ``max``."""
    wanted = (("p50", 0.5), ("p99", 0.99), ("max", 1.0))
    rows = [
        alone(f"{quantity}: {name}", [percentile(values, share)], unit=unit, aim=aims.get(name))
        for name, share in wanted
    ]
    return [
        replace(row, runs=len(values), values=Values(ours=list(values), peer=[])) for row in rows
    ]


def _ratio(ours: float, peer: float, better: Better) -> float | None:
    above, below = (peer, ours) if better == "lower" else (ours, peer)
    return above / below if below > 0 else None


def environment(directory: Path) -> dict[str, str | int | float]:
    """Describe the hardware, software and load that affect the results, without identifying the machine.

    Args:
        directory: the benchmark's scratch directory, whose file system determines the cost of fsync.
    """
    load_1min, load_5min, _ = os.getloadavg()
    return {
        "system": f"{platform.system()} {platform.release()} {platform.machine()}",
        "python": platform.python_version(),
        "cores": os.cpu_count() or 0,
        "memory_gib": round(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / 2**30, 1),
        "filesystem": _filesystem(directory),
        "load_1min_before": round(load_1min, 2),
        "load_5min_before": round(load_5min, 2),
        **{name: metadata.version(name) for name in ("distroml", "torch", "aiohttp", "msgspec")},
    }


def _filesystem(directory: Path) -> str:
    """Return the type of the file system that holds ``directory``, by the longest matching mount point."""
    path, best = directory.resolve(), (0, "unknown")
    try:
        mounts = Path("/proc/mounts").read_text().splitlines()
    except OSError:
        return best[1]
    for line in mounts:
        _, point, kind, *_ = line.split()
        if path.is_relative_to(point):
            best = max(best, (len(point), kind))
    return best[1]


def write_json(report: Struct, path: Path) -> None:
    """Write the report as indented JSON, creating the directory if necessary."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(msgspec.json.format(msgspec.json.encode(report), indent=2) + b"\n")


def show(report: Report, console: Console) -> None:
    """Print the rows, then notes and failures."""
    table = Table(title=f"bench {report.bench}{' (quick)' if report.quick else ''}")
    table.add_column("quantity", no_wrap=True)
    table.add_column("unit")
    for heading in ("ours", "peer", "ratio"):
        table.add_column(heading, justify="right")
    for heading in ("peer is", "aim", "met", "runs"):
        table.add_column(heading)
    notes: list[str] = []
    for row in report.rows:
        mark = ""
        if row.note:
            notes.append(row.note)
            mark = f" [{len(notes)}]"
        table.add_row(
            row.quantity + mark.replace("[", r"\["),
            row.unit,
            figure(row.ours),
            figure(row.peer),
            figure(row.ratio),
            row.peer_name,
            row.aim,
            {True: "yes", False: "NO", None: ""}[row.aim_met],
            str(row.runs),
        )
    console.print(table)
    for number, note in enumerate(notes, 1):
        console.print(f"[{number}] {note}", markup=False)
    console.print("ratio > 1: ours is better (peer/ours for times, ours/peer for rates)")
    for failure in report.failures:
        console.print(f"FAILED: {failure}", style="bold red", markup=False)


def figure(value: float | None) -> str:
    """Format a number with at least three significant digits (up to six decimals) and no exponent."""
    if value is None:
        return "-"
    if value == 0 or abs(value) >= 1000:
        return f"{value:,.0f}"
    digits = 2
    scale = abs(value)
    while scale >= 10:
        scale, digits = scale / 10, digits - 1
    while scale < 1 and digits < 6:
        scale, digits = scale * 10, digits + 1
    return f"{value:.{max(0, digits)}f}"
