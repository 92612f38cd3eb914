"""Checks that a sharded GPT without checkpoints survives two successive kills and matches a single process."""

from __future__ import annotations

from typing import Any, cast

from bench.parts import Bench
from bench.processes import Broken
from bench.strategies.workload import LOSS_TOLERANCE, Scale, cluster_of, completed
from bench.table import Aim, Row, alone

WORKERS = 4
SIDES: dict[str, dict[str, Any]] = {
    "zero": {"strategy": "zero"},
    "fsdp": {"strategy": "fsdp"},
    "2 shards x 2 stages": {"strategy": "hybrid", "mesh": {"shard": 2, "pipeline": 2}},
}


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Compare each sharded run with one process, which computes all logical shards and so is bitwise comparable."""
    model, directory = bench.scale.large_model, bench.directory
    kill_steps = (model.steps // 3, 2 * model.steps // 3)
    bench.say("gpt: one process")
    async with cluster_of(directory / "alone", nodes=1, slots=1) as client:
        resources = {"workers": WORKERS, "min_workers": 1}
        reference = await completed(
            client, model.spec("Mortal", directory, WORKERS, resources=resources)
        )
    rows = []
    async with cluster_of(directory / "sharded", nodes=2, slots=WORKERS // 2) as client:
        for side, distributed in SIDES.items():
            bench.say(f"gpt: {side}")
            for step in kill_steps:
                (directory / f"{step}.kill").touch()
            job = await completed(
                client, model.spec("Mortal", directory, WORKERS, distributed=distributed)
            )
            incidents = (await client.incidents(job["job_id"]))["incidents"]
            if len(incidents) != len(kill_steps):
                raise Broken(f"{side} had {len(incidents)} incidents for {len(kill_steps)} kills")
            lost = sum(cast(int, incident["steps_lost"]) for incident in incidents)
            rows += [
                _loss_row(side, str(model), job["result"], reference["result"]),
                alone(
                    f"steps lost in {len(kill_steps)} kills: {side}",
                    [lost],
                    unit="1",
                    aim=Aim("ours", "<=", 0),
                ),
            ]
    return rows


def _loss_row(side: str, model: str, result: dict[str, Any], reference: dict[str, Any]) -> Row:
    loss, expected = result["metrics"]["loss"], reference["metrics"]["loss"]
    bits = "the same" if result["state_digest"] == reference["state_digest"] else "other"
    return alone(
        f"last loss, off that of one process: {side}",
        [100 * abs(loss / expected - 1)],
        unit="%",
        aim=Aim("ours", "<=", 100 * LOSS_TOLERANCE),
        note=f"{loss:.6f} beside {expected:.6f}, and {bits} bits in the state; {model}",
    )
