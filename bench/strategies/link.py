"""Compares bf16 and fp32 gradients between two nodes with 1 Gbit/s in each direction. Namespaces require root."""

from __future__ import annotations

from bench.parts import Bench
from bench.processes import Broken
from bench.strategies.probe import StepCost, collect
from bench.strategies.workload import Scale, completed, in_turn
from bench.table import Aim, Row, compare, median
from chaos.cluster import Cluster
from chaos.network import Impairment, missing_for_namespaces

NODES = 2
RATE_KBIT = 1_000_000


async def measure(bench: Bench[Scale]) -> list[Row]:
    """Measure the step rate and traffic of data parallel training with one rank per node."""
    if missing := missing_for_namespaces():
        raise Broken(missing)
    model, directory = bench.scale.model, bench.directory
    costs: dict[str, list[StepCost]] = {"bf16": [], "none": []}
    cluster = Cluster(directory, nodes=NODES, slots=1, objects=False)
    async with cluster, cluster.client() as client:
        assert cluster.network is not None
        await cluster.network.impair(
            0, [Impairment(node=name, rate_kbit=RATE_KBIT) for name in cluster.nodes]
        )
        for number in range(bench.scale.rounds):
            for method in in_turn(list(costs), number):
                bench.say(f"link: compression {method}, round {number + 1}")
                await completed(
                    client, model.spec("Measured", directory, NODES, compression=method)
                )
                costs[method].append(collect(directory, NODES))
    used_mbit = median([8e-6 * cost.sent_bytes / cost.wall_s for cost in costs["none"]])
    return [
        compare(
            "steps on 1 Gbit/s: bf16",
            "1/s",
            "higher",
            ours=[1 / cost.wall_s for cost in costs["bf16"]],
            peer_name="our fp32",
            peer=[1 / cost.wall_s for cost in costs["none"]],
            aim=Aim("ratio", ">=", 1.5),
            note=f"{NODES} ranks, {model}; fp32 used {used_mbit:.0f} Mbit/s in each direction",
        ),
        compare(
            "sent per rank and step: bf16",
            "MB",
            "lower",
            ours=[cost.sent_bytes / 1e6 for cost in costs["bf16"]],
            peer_name="our fp32",
            peer=[cost.sent_bytes / 1e6 for cost in costs["none"]],
        ),
    ]
