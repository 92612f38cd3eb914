"""The cluster configuration for a launcher that runs on a single host."""

from __future__ import annotations

import re
import socket
import uuid
from collections.abc import Mapping
from typing import Final

from distroml.launcher.cluster import KEY_VARIABLE, Cluster
from distroml.model.nodes.names import ONLY_NODE
from distroml.spec.frameworks.torchrun import Line

_SETTINGS: Final = {"name": ONLY_NODE, "node_timeout_ms": 600_000}
"""Node settings for a single host. The timeout is long, since declaring the only host lost gains nothing."""


def is_alone(line: Line, environ: Mapping[str, str]) -> bool:
    """Return whether no other host can take part, so that the launcher needs no rendezvous.

    With ``--nnodes 1``, other hosts can be spares only if the line has an endpoint for them and there is a key.
    """
    fewest, most = line.nnodes
    if fewest == 1 and (line.standalone or line.rdzv_endpoint.endswith(":0")):
        return True
    if most > 1 or is_spare(line):
        return False
    has_endpoint = bool(line.rdzv_endpoint) or (
        line.rdzv_backend == "static" and "master_addr" in line.given
    )
    has_key = environ.get(KEY_VARIABLE) or line.extra.get("key_file") or line.extra.get("insecure")
    return _is_standalone(line) or not (has_endpoint and has_key)


def is_spare(line: Line) -> bool:
    """Return whether ``--node-rank`` makes this host a spare for the first one."""
    return line.rdzv_backend == "static" and line.node_rank > 0 and not _is_standalone(line)


def cluster_for(line: Line) -> Cluster:
    """Return a cluster with the run id and master address that torchrun would choose."""
    return Cluster(
        run_id=str(uuid.uuid4()) if _is_standalone(line) or not line.rdzv_id else line.rdzv_id,
        settings=dict(_SETTINGS),
        store=store_address(line),
    )


def store_address(line: Line) -> tuple[str, int]:
    """Return ``MASTER_ADDR`` and ``MASTER_PORT`` of a run whose ranks are all on this host. Port 0 is any free one."""
    if _is_standalone(line) or line.rdzv_backend != "static" or is_spare(line):
        host, port = line.local_addr or socket.getfqdn(), 0
    elif endpoint := re.fullmatch(r"(.+?)(?::(\d+))?", line.rdzv_endpoint.strip()):
        host, port = endpoint[1], int(endpoint[2] or 0)
    else:
        host, port = line.master_addr, line.master_port or 0
    return host.strip("[]"), port


def _is_standalone(line: Line) -> bool:
    has_address = bool(line.rdzv_endpoint) or line.master_port is not None
    return line.standalone or (line.rdzv_backend == "static" and not has_address)
