"""The cluster configuration for a launcher that runs on a single host."""

from __future__ import annotations

import re
import socket
import uuid
from typing import Final

from distroml.launcher.cluster import Cluster
from distroml.spec.frameworks.torchrun import Line

_SETTINGS: Final = {"name": "local", "node_timeout_ms": 600_000}
"""Node settings for a single host. The timeout is long, since declaring the only host lost gains nothing."""


def cluster_for(line: Line) -> Cluster:
    """Return a cluster with the run id and master address that torchrun would choose."""
    is_static = line.rdzv_backend == "static"
    has_address = bool(line.rdzv_endpoint) or line.master_port is not None
    is_standalone = line.standalone or (is_static and not has_address)
    if is_standalone or not is_static:
        host, port = line.local_addr or socket.getfqdn(), 0
    elif endpoint := re.fullmatch(r"(.+?)(?::(\d+))?", line.rdzv_endpoint.strip()):
        host, port = endpoint[1], int(endpoint[2] or 0)
    else:
        host, port = line.master_addr, line.master_port or 0
    return Cluster(
        run_id=str(uuid.uuid4()) if is_standalone or not line.rdzv_id else line.rdzv_id,
        settings=dict(_SETTINGS),
        store=(host.strip("[]"), port),
    )
