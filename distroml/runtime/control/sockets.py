"""The paths of an agent's Unix sockets, which are stable across restarts."""

from __future__ import annotations

import hashlib
import os
import tempfile
from pathlib import Path

SUN_PATH_BYTES = 108
"""Linux's limit on the length of a socket path, including the terminating NUL."""
MAX_SOCKET_PATH_BYTES = 100
"""The path length above which a socket is placed in the temporary directory instead."""


def socket_path(data_dir: Path, name: str = "agent") -> Path:
    """Return the path of an agent's or forkserver's socket, in ``data_dir`` unless that is too long."""
    path = data_dir / f"{name}.sock"
    if len(os.fsencode(path)) <= MAX_SOCKET_PATH_BYTES:
        return path
    digest = hashlib.sha256(os.fsencode(data_dir)).hexdigest()[:16]
    path = Path(tempfile.gettempdir(), f"distroml-{os.getuid()}-{digest}-{name}.sock")
    # Batch systems give each job a TMPDIR with a long name.
    return path if len(os.fsencode(path)) < SUN_PATH_BYTES else Path("/tmp", path.name)


def data_path(control_path: str | Path) -> Path:
    """Return the path of the socket on which the agent serves datasets.

    It is next to the control socket and just as long, so it is visible in sandboxes and fits the length limit.
    """
    return Path(control_path).with_suffix(".data")


def exec_path(control_path: str | Path) -> Path:
    """Return the path of the agent's socket for ``distroml exec``, next to the control socket."""
    return Path(control_path).with_suffix(".exec")
