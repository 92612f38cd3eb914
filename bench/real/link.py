"""Times a step between four nodes in network namespaces, each of which sends at most 500 Mbit/s. Needs root."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

from bench.distant_cluster import DISTANCE, distant_cluster
from bench.launchers import submitted_spec
from bench.real.timing import Run
from chaos.network import Impairment
from distroml.local_cluster import LocalCluster

NODES, RATE_KBIT, LAYERS = 4, 500_000, 12
FULL_WIDTH, FULL_FORWARD_S = 2048, 0.25
"""The full layer width and its sleep per forward pass. Narrower layers sleep in proportion to their parameters."""
STRATEGIES = ("data_parallel", "zero", "fsdp")
PROGRAMS = Path(__file__).with_name("programs")


@asynccontextmanager
async def linked_cluster(
    folder: Path, environ: Mapping[str, str] = {}
) -> AsyncIterator[LocalCluster]:
    """Run a cluster with rate-limited links and one slot per node."""
    async with distant_cluster(folder, 0, (), learners=NODES - 3, slots=1, environ=environ) as (
        cluster,
        network,
    ):
        limits = [Impairment(node=name, rate_kbit=RATE_KBIT) for name in cluster.nodes]
        await network.impair(DISTANCE, limits)
        yield cluster


async def step_s(cluster: LocalCluster, folder: Path, way: str, width: int, steps: int) -> float:
    """Return the median step time for ``way``, which is one of ``STRATEGIES`` or a mode of ``sleeping.py``."""
    run, forward_s = Run(folder), FULL_FORWARD_S * (width / FULL_WIDTH) ** 2
    variables = {"LAYERS": LAYERS, "WIDTH": width, "FORWARD_S": forward_s, "STAMPS": run.stamps}
    spec: dict[str, object] = {
        "resources": {"workers": NODES},
        "env": {name: str(value) for name, value in variables.items()},
    }
    if way in STRATEGIES:
        spec |= {
            "entrypoint": "sleeping:Adapter",
            "distributed": {"strategy": way},
            "hyperparameters": {"batch_size": 2 * NODES},
        }
    else:
        spec |= {
            "script": f"python sleeping.py {way}",
            "standby": False,
            "in_place": way == "in-place",
        }
    async with submitted_spec(cluster, spec, PROGRAMS) as job:
        taken_s = await run.step_s(steps)
        if way == "in-place":
            await job.check_in_place()
    return taken_s
