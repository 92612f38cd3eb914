"""Stops nodes that ``up`` has started, and deletes them on request."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence

from msgspec.structs import replace

from distroml.deploy.ssh.connection import call, on_each
from distroml.deploy.ssh.saved import SavedCluster
from distroml.errors import NotFound


def stop_nodes(
    saved: SavedCluster, names: Sequence[str], *, delete: bool, force: bool
) -> tuple[dict[str, bool], dict[str, str]]:
    """Stop the named nodes, or all nodes if ``names`` is empty.

    Return two dicts by node name: whether each stopped node was running, and each failure's message.

    Args:
        delete: also delete the nodes' data and records, and the saved cluster if no node remains.
        force: with ``delete``, also drop the records of nodes that could not be stopped.

    Raises:
        NotFound: a name is unknown. Nothing was stopped.
    """
    cluster, authority = saved.read(), saved.authority()
    if unknown := [name for name in names if name not in cluster.hosts]:
        raise NotFound(
            f"Cluster '{cluster.name}' has no node '{unknown[0]}'. Name some of "
            f"{', '.join(cluster.hosts)}, or none to stop all."
        )
    chosen = [host for host in cluster.hosts.values() if not names or host.name in names]
    stopped: dict[str, bool] = {}
    failures: dict[str, str] = {}
    for votes in (False, True):  # learners need a majority to save their ranks and leave
        done, failed = on_each(
            (host for host in chosen if (host.name in cluster.voters) == votes),
            lambda host: call(cluster, host, "stop", authority=authority, delete=delete),
        )
        stopped |= done
        failures |= failed
    if delete:
        gone = {*stopped, *(failures if force else ())}
        if left := {name: host for name, host in cluster.hosts.items() if name not in gone}:
            saved.write(replace(cluster, hosts=left))
        else:
            asyncio.run(saved.forget())
    return stopped, failures
