"""What the default comparisons and audits cost.

Whole jobs differ by more than 1 % from minute to minute, so the ranks also time the checks within a job.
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
    """Of one rank's steps after ``WARM_STEPS``."""

    cpu_s: float
    all_s: float
    comparing_s: float
    """In the hooks of the check that compares holders, with waits for other ranks."""
    auditing_s: float
    """What steps with several passes took beyond the median step."""
    audits: int

    def percent(self, spent_s: float) -> float:
        """Of the time without both checks."""
        return 100 * spent_s / (self.all_s - self.comparing_s - self.auditing_s)


async def measure(bench: Bench[Scale]) -> list[Row]:
    """For each model, jobs with the defaults and with both checks off take turns."""
    rows, scale = [], bench.scale
    async with nodes_at(bench.directory / "nodes", WORKERS) as client:
        for (name, options), steps in zip(MODELS.items(), scale.timed_steps, strict=True):
            found: dict[str, list[list[Times]]] = {side: [] for side in SIDES}
            for number in range(scale.rounds):
                bench.say(f"{name}: round {number + 1}")
                for side in in_turn(list(SIDES), number):
                    fields = {"health": SIDES[side], "seed": number}
                    found[side].append(
                        await _timed(client, bench.directory, options, steps, fields)
                    )
            rows += _rows(name, steps, found["on"], found["off"])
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
        return [1000 * statistics.mean(one.cpu_s for one in ranks) / steps for ranks in jobs]

    comparing = [statistics.mean(one.percent(one.comparing_s) for one in ranks) for ranks in on]
    auditing = [statistics.mean(one.percent(one.auditing_s) for one in ranks) for ranks in on]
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
