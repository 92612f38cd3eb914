"""Compares a step's memory, traffic and CPU time with torch's own implementations. All sides use Gloo."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from bench.ours import RUN_TIMEOUT_S
from bench.parts import Bench
from bench.players import playing
from bench.processes import Broken
from bench.strategies.probe import StepCost, collect
from bench.strategies.workload import LOSS_TOLERANCE, Scale, cluster_of, completed, in_turn
from bench.table import Aim, Row, compare

OURS: dict[str, dict[str, Any]] = {
    "data_parallel": {},
    "zero": {"strategy": "zero"},
    "zero, 1 copy": {"strategy": "zero", "copies": 1},
    "fsdp": {"strategy": "fsdp"},
    "fsdp, 1 copy": {"strategy": "fsdp", "copies": 1},
}
PAIRS = (
    ("data_parallel", "DDP"),
    ("zero", "DDP"),
    ("zero", "ZeroRedundancyOptimizer"),
    ("zero, 1 copy", "ZeroRedundancyOptimizer"),
    ("fsdp", "FSDP2"),
    ("fsdp, 1 copy", "FSDP2"),
)
QUANTITIES = (
    ("peak_bytes", "peak memory per rank", "MB", 1e-6),
    ("sent_bytes", "sent per rank and step", "MB", 1e-6),
    ("cpu_s", "CPU time per rank and step", "ms", 1e3),
)
AIMS = {("cpu_s", "zero", "DDP"): Aim("ratio", ">=", 0.87)}
"""The targets: ``zero`` may use at most 15% more CPU time than DDP."""


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Measure the step costs of each strategy and baseline. Each DistroML rank has its own node."""
    scale, directory = bench.scale, bench.directory
    sides = list(dict.fromkeys(side for pair in PAIRS for side in pair))
    costs: dict[str, list[StepCost]] = defaultdict(list)
    losses: dict[str, float] = {}
    async with (
        playing("strategies.torch_process", [], directory / "torch.log") as peer,
        cluster_of(directory / "ours", nodes=scale.ranks, slots=1) as client,
    ):
        for number in range(scale.rounds):
            for side in in_turn(sides, number):
                bench.say(f"costs: {side}, round {number + 1}")
                spec = scale.model.spec(
                    "Measured", directory, scale.ranks, distributed=OURS.get(side, {})
                )
                if side in OURS:
                    losses[side] = (await completed(client, spec))["result"]["metrics"]["loss"]
                else:
                    spec_json = msgspec.json.encode(spec).decode()
                    losses[side] = await peer.ask(
                        "train",
                        RUN_TIMEOUT_S,
                        side=side,
                        spec_json=spec_json,
                        directory=str(directory),
                    )
                costs[side].append(collect(directory, scale.ranks))
    if max(losses.values()) > (1 + LOSS_TOLERANCE) * min(losses.values()):
        raise Broken(f"the sides did not train the same: last losses {losses}")
    first, *others = _rows(costs)
    return [msgspec.structs.replace(first, note=f"{scale.ranks} ranks, {scale.model}"), *others]


def _rows(costs: Mapping[str, Sequence[StepCost]]) -> list[Row]:
    return [
        compare(
            f"{quantity}: {ours}",
            unit,
            "lower",
            ours=[getattr(cost, field) * factor for cost in costs[ours]],
            peer_name=peer,
            peer=[getattr(cost, field) * factor for cost in costs[peer]],
            aim=AIMS.get((field, ours, peer)),
        )
        for field, quantity, unit, factor in QUANTITIES
        for ours, peer in PAIRS
    ]
