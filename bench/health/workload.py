"""The jobs, sizes and clusters of the health benchmark."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from msgspec import Struct

from bench.live_job import until_warm
from bench.strategies.workload import ENVIRON
from distroml.client import AsyncClient
from distroml.local_cluster import LocalCluster
from distroml.spec import JobSpec, convert_spec

SAMPLES = 1920


class Scale(Struct, frozen=True, kw_only=True):
    """The sizes and repetitions of this benchmark."""

    rounds: int
    timed_steps: tuple[int, int]
    """The number of steps per job in the overhead measurement, for each model."""
    flip_rounds: int
    calm_steps: int
    """The number of steps per job in the false alarm measurement."""
    slow_steps_s: tuple[float, ...] = (0.05, 0.2)
    """How long steps take before a rank becomes slow."""


FULL = Scale(rounds=5, timed_steps=(2000, 400), flip_rounds=2, calm_steps=10_000)
QUICK = Scale(rounds=1, timed_steps=(200, 100), flip_rounds=1, calm_steps=300, slow_steps_s=(0.05,))


def job_of(workers: int, steps: int, **fields: Any) -> JobSpec:
    """Return a spec for the default model on the synthetic dataset, with ``fields`` as overrides."""
    document = {"name": "bench-health", "resources": {"workers": workers}, "steps": steps}
    # Generating samples, which the first epoch does, and evaluating would hide what a step costs.
    document |= {"dataset_options": {"samples": SAMPLES}, "evaluate_every_n_steps": steps}
    document["hyperparameters"] = {"epochs": steps}
    return convert_spec(document | fields)


@asynccontextmanager
async def nodes_at(
    directory: Path,
    nodes: int,
    slots: int = 1,
    node_environ: Mapping[str, Mapping[str, str]] | None = None,
) -> AsyncIterator[AsyncClient]:
    """Run nodes named a, b, …, and yield a client once they can fork workers."""
    cluster = LocalCluster(
        directory, nodes=nodes, slots=slots, environ=ENVIRON, node_environ=node_environ
    )
    async with cluster, cluster.client() as client:
        await until_warm(cluster)
        yield client
