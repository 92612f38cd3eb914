"""Chooses a node's default name: the name in its data directory, or else the host name.

The stored name wins because host names can change, as when a container is recreated. A copied directory is rejected,
since two nodes could then have the same name.
"""

from __future__ import annotations

import re
import socket
from pathlib import Path

from distroml.errors import ConfigError
from distroml.runtime.agent.identity import Record, belongs_to, is_in_use

_CONTAINER = re.compile(r"[0-9a-f]{12}")
"""The pattern of Docker's and Podman's default host names, which are container ids."""
_POD = re.compile(
    r"(.+)-[bcdfghjklmnpqrstvwxz2456789]{6,10}-[bcdfghjklmnpqrstvwxz2456789]{5}", re.ASCII
)
"""The pattern of a Deployment's pod names: its name, a template hash and a random suffix."""


def host_name() -> str:
    """Return this host's name without its domain."""
    return socket.gethostname().split(".")[0] or "node"


def name_for(directory: Path, record: Record | None, host: str, original: str) -> str:
    """Return the node name stored in the data directory, or ``host`` if the directory is new.

    Args:
        record: the identity stored in the directory, if any.
        original: the directory's current fingerprint from ``original_of``, which a copy does not share.

    Raises:
        ConfigError: the directory may be a copy of another node's.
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
    """Return a key that is shared by successive host names of a recreated container or pod.

    The key is "container" for any container id, and "pod NAME" for a Deployment's pods. Other host names yield None.
    """
    if _CONTAINER.fullmatch(host):
        return "container"
    pod = _POD.fullmatch(host)
    return f"pod {pod[1]}" if pod else None


def usual_directory(home: Path, host: str, cluster_id: str) -> Path:
    """Return the default data directory under ``home``, for a node without a configured name.

    A recreated container reuses the one that its predecessor used last.
    """
    own, kind = home / host, series(host)
    if kind is None or own.exists() or not home.is_dir():
        return own
    candidates = []
    for directory in home.iterdir():
        is_predecessor = series(directory.name) == kind and belongs_to(directory, cluster_id)
        if is_predecessor and not is_in_use(directory):
            candidates.append(((directory / "node.json").stat().st_mtime, directory))
    return max(candidates)[1] if candidates else own
