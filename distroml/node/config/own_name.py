"""The default name of a node: the one stored in its data directory, or the host's name for a new
directory.

The name of a host may change while the node stays the same: in a container it is by default the container's id. So what
counts is the directory, unless it is a copy: then there could be two nodes of one name.
"""

from __future__ import annotations

import re
import socket
from pathlib import Path

from distroml.errors import ConfigError
from distroml.runtime.agent.identity import Record, belongs_to, is_in_use

_CONTAINER = re.compile(r"[0-9a-f]{12}")
"""Docker and Podman name a container's host for the container's id."""
_POD = re.compile(
    r"(.+)-[bcdfghjklmnpqrstvwxz2456789]{6,10}-[bcdfghjklmnpqrstvwxz2456789]{5}", re.ASCII
)
"""Kubernetes names the pods of a Deployment with its name, a template hash and a random suffix."""


def host_name() -> str:
    """The name of this host, without its domain."""
    return socket.gethostname().split(".")[0] or "node"


def name_for(directory: Path, record: Record | None, host: str, original: str) -> str:
    """The name of a node with this data directory on this host.

    Args:
        original: what ``original_of`` returns for the directory now.

    Raises:
        ConfigError: it may be a copy of the directory of another node.
    """
    if record is None:
        return host
    is_original = record.original == original if record.original else series(record.name)
    if record.name == host or is_original:
        return record.name
    on = f" on host '{record.host}'" if record.host else ""
    raise ConfigError(
        f"data_dir {directory} is that of node '{record.name}'{on}, and was copied or moved to '{host}'. If that node "
        f"does not run any more, take over its identity with --name {record.name}; otherwise choose an empty directory.",
        field="data_dir",
    )


def series(host: str) -> str | None:
    """The stable part of a host name that is generated for each container; None for other names."""
    if _CONTAINER.fullmatch(host):
        return "container"
    pod = _POD.fullmatch(host)
    return f"pod {pod[1]}" if pod else None


def usual_directory(home: Path, host: str, cluster_id: str) -> Path:
    """The data directory in ``home`` of a node that was given neither its name nor a directory.

    A recreated container reuses the one that its predecessor used last.
    """
    own, kind = home / host, series(host)
    if kind is None or own.exists() or not home.is_dir():
        return own
    left = []
    for directory in home.iterdir():
        is_kin = series(directory.name) == kind and belongs_to(directory, cluster_id)
        if is_kin and not is_in_use(directory):
            left.append(((directory / "node.json").stat().st_mtime, directory))
    return max(left)[1] if left else own
