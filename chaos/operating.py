"""Operator requests during a run, and the repairs that an operator makes after the faults."""

from __future__ import annotations

import asyncio
from typing import Any

from chaos.api import Answer, Api
from chaos.cluster import ChaosNode, Cluster

ASK_TIMEOUT_S = 6.0
MEND_TIMEOUT_S = 30.0
PAUSE_S = 0.2


async def ask(node: ChaosNode, method: str, path: str, body: Any = None) -> Answer:
    """Send a request to a node, without retries."""
    async with Api() as api:
        return await api.ask(method, node.url, path, body=body, timeout_s=ASK_TIMEOUT_S)


async def insist(
    cluster: Cluster, method: str, path: str, body: Any = None, *, timeout_s: float
) -> str:
    """Retry a request at the leader. Return an empty string on success, or the last error after the timeout."""
    ends_s, error = cluster.clock() + timeout_s, "there is no leader"
    while error and cluster.clock() < ends_s:
        if leader := await cluster.leader():
            error = (await ask(cluster.nodes[leader], method, path, body)).error
        await asyncio.sleep(PAUSE_S if error else 0)
    return error


def voter_path(name: str) -> str:
    return f"/api/cluster/voters/{name}"


async def add_voter(cluster: Cluster, name: str, timeout_s: float) -> str:
    """Add a removed voter back. Return the error, or an empty string on success."""
    error = await insist(cluster, "PUT", voter_path(name), timeout_s=timeout_s)
    if not error:
        cluster.removed_voters.discard(name)
    return error


async def undo_drain(cluster: Cluster, name: str, timeout_s: float) -> str:
    """Let a host that may have been set aside run ranks again. Return the error, or an empty string."""
    path = f"/api/cluster/nodes/{name}/drain"
    return await insist(cluster, "POST", path, {"drain": False}, timeout_s=timeout_s)


async def mend(cluster: Cluster) -> str:
    """Restore all voters and undrain all hosts. Return the first error, or an empty string.

    Any fault that kills workers may have caused a host to be set aside.
    """
    for name in sorted(cluster.removed_voters):
        if error := await add_voter(cluster, name, MEND_TIMEOUT_S):
            return f"node {name} does not become a voter again: {error}"
    for name in cluster.nodes:
        if error := await undo_drain(cluster, name, MEND_TIMEOUT_S):
            return f"node {name} cannot be given ranks again: {error}"
    return ""
