"""Measures the overhead of the default state comparisons and audits.

Total job times vary by more than 1% from minute to minute, so the ranks also time the checks directly.
"""

from __future__ import annotations

import statistics
from pathlib import Path
from typing import Any

import msgspec
from msgspec import Struct

from bench.health.workload import Scale, job_of, nodes_at
from bench.parts import Bench
from bench.strategies.workload import completed, in_turn
from bench.table import Aim, Row, alone, compare
from distroml.client import AsyncClient

WORKERS = 2
WARM_STEPS = 100
TIMES = "times.jsonl"
SIDES: dict[str, dict[str, int]] = {
    "on": {},
    "off": {"compare_every_n_steps": 0, "audit_every_n_steps": 0},
}
MODELS: dict[str, dict[str, int]] = {"default model": {}, "1 M": {"hidden": 960, "layers": 2}}


class Times(Struct, frozen=True, kw_only=True):
    """The timings of one rank's steps after ``WARM_STEPS``."""

    cpu_s: float
    all_s: float
    comparing_s: float
    """The time in the hooks that compare state between holders, including waits for other ranks."""
    auditing_s: float
    """The total time by which audited steps exceeded the median step."""
    audits: int

    def percent(self, spent_s: float) -> float:
        """Return ``spent_s`` as a percentage of the step time without either check."""
        return 100 * spent_s / (self.all_s - self.comparing_s - self.auditing_s)


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Compare each model's jobs with the default checks and with both checks disabled."""
    rows, scale = [], bench.scale
    async with nodes_at(bench.directory / "nodes", WORKERS) as client:
        for (name, options), steps in zip(MODELS.items(), scale.timed_steps, strict=True):
            timings: dict[str, list[list[Times]]] = {side: [] for side in SIDES}
            for number in range(scale.rounds):
                bench.say(f"{name}: round {number + 1}")
                for side in in_turn(list(SIDES), number):
                    fields = {"health": SIDES[side], "seed": number}
                    timings[side].append(
                        await _timed(client, bench.directory, options, steps, fields)
                    )
            rows += _rows(name, steps, timings["on"], timings["off"])
    return rows


async def _timed(
    client: AsyncClient,
    directory: Path,
    options: dict[str, int],
    steps: int,
    fields: dict[str, Any],
) -> list[Times]:
    spec = job_of(
        WORKERS,
        WARM_STEPS + steps,
        entrypoint="bench.health.adapter:Timed",
        model_options=options | {"directory": str(directory)},
        **fields,
    )
    await completed(client, spec)
    lines = (directory / TIMES).read_bytes().splitlines()
    (directory / TIMES).unlink()
    return [msgspec.json.decode(line, type=Times) for line in lines]


def _rows(name: str, steps: int, on: list[list[Times]], off: list[list[Times]]) -> list[Row]:
    def cpu_ms(jobs: list[list[Times]]) -> list[float]:
        return [1000 * statistics.mean(rank.cpu_s for rank in ranks) / steps for ranks in jobs]

    comparing = [statistics.mean(rank.percent(rank.comparing_s) for rank in ranks) for ranks in on]
    auditing = [statistics.mean(rank.percent(rank.auditing_s) for rank in ranks) for ranks in on]
    audits = f"{name}: {on[0][0].audits} of {steps:,} steps were audited"
    return [
        alone(f"{name}: time in comparisons", comparing, unit="%", aim=Aim("ours", "<=", 1)),
        alone(f"{name}: time in audits", auditing, unit="%", aim=Aim("ours", "<=", 2), note=audits),
        compare(
            f"{name}: CPU time of a rank's step",
            "ms",
            "lower",
            ours=cpu_ms(on),
            peer_name="both off",
            peer=cpu_ms(off),
        ),
    ]
