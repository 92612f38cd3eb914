"""Counts false alarms: incidents of jobs that run on healthy nodes."""

from __future__ import annotations

from bench.health.workload import Scale, job_of, nodes_at
from bench.parts import Bench
from bench.strategies.workload import completed
from bench.table import Aim, Row, alone

NODES = 3
OFTEN = {"audit_every_n_steps": 10, "compare_every_n_steps": 10}
OLDER_PROCESSOR = {"ATEN_CPU_CAPABILITY": "default", "MKL_ENABLE_INSTRUCTIONS": "SSE4_2"}
"""Environment variables that make torch avoid newer vector instructions, and therefore round differently."""
CLUSTERS = {"equal": {}, "different": {"b": OLDER_PROCESSOR}}


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Count false alarms on identical processors, and with one processor that rounds differently."""
    steps, rows = bench.scale.calm_steps, []
    for name, environ in CLUSTERS.items():
        bench.say(f"{steps:,} steps on {name} processors")
        async with nodes_at(bench.directory / name, NODES, node_environ=environ) as client:
            job = await completed(client, job_of(NODES, steps, health=OFTEN))
            incidents = (await client.incidents(job["job_id"]))["incidents"]
        rows.append(
            alone(
                f"false alarms in {steps:,} steps, {name} processors",
                [len(incidents)],
                unit="incidents",
                aim=Aim("ours", "<=", 0),
                note="; ".join(incident["reason"] for incident in incidents),
            )
        )
    return rows
