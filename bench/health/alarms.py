"""Incidents of jobs on healthy nodes, of which there should be none."""

from __future__ import annotations

from bench.health.workload import Scale, job_of, nodes_at
from bench.parts import Bench
from bench.strategies.workload import completed
from bench.table import Aim, Row, alone

NODES = 3
OFTEN = {"audit_every_n_steps": 10, "compare_every_n_steps": 10}
OLDER_PROCESSOR = {"ATEN_CPU_CAPABILITY": "default", "MKL_ENABLE_INSTRUCTIONS": "SSE4_2"}
"""With these, torch leaves out the newer vector instructions, and rounds differently."""
CLUSTERS = {"equal": {}, "different": {"b": OLDER_PROCESSOR}}


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Among equal processors, and with one that rounds differently."""
    steps, rows = bench.scale.calm_steps, []
    for name, environ in CLUSTERS.items():
        bench.say(f"{steps:,} steps on {name} processors")
        async with nodes_at(bench.directory / name, NODES, node_environ=environ) as client:
            job = await completed(client, job_of(NODES, steps, health=OFTEN))
            found = (await client.incidents(job["job_id"]))["incidents"]
        rows.append(
            alone(
                f"false alarms in {steps:,} steps, {name} processors",
                [len(found)],
                unit="incidents",
                aim=Aim("ours", "<=", 0),
                note="; ".join(one["reason"] for one in found),
            )
        )
    return rows
