"""Clusters of real nodes on hollow GPUs."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

from distroml.local_cluster import START_TIMEOUT_S, LocalCluster
from tests.hollow import Host, Network
from tests.hollow.building import python
from tests.integration.jobs import SLOW_NODES
from tests.warm.client import ROOT


@asynccontextmanager
async def cluster_with(
    directory: Path, *gpus: int
) -> AsyncIterator[tuple[LocalCluster, dict[str, Host]]]:
    """Start the nodes a, b, … with so many GPUs and slots each, and yield the cluster with each node's host."""
    network = Network(directory / "network")
    hosts = {
        name: Host(directory / f"host-{name}", count, network)
        for name, count in zip("abcd", gpus, strict=False)
    }
    cluster = LocalCluster(
        directory / "nodes",
        nodes=len(gpus),
        slots=gpus,
        arguments=SLOW_NODES,
        environ={"DISTROML_GPU_POLL_MS": "500", "PYTHONPATH": str(ROOT)},
        node_environ={name: host.environ() for name, host in hosts.items()},
    )
    for node in cluster.nodes.values():  # replaces the interpreter in the node's command
        node.launcher = ["sh", "-c", 'shift; exec "$0" "$@"', python()]
    async with cluster, cluster.client() as client:
        await cluster.until(
            client.gpus,
            lambda page: len(page["gpus"]) == sum(gpus),
            "the nodes to register their GPUs",
            timeout_s=START_TIMEOUT_S,
        )
        yield cluster, hosts
