"""File locks that give a process exclusive use of a GPU.

The scheduler never assigns a GPU twice. The locks guard against what it cannot see: workers of another agent on the
same host, and killed processes that have not exited yet. The kernel releases a lock when its last holder exits, for
whatever reason.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import tempfile
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from distroml.errors import DistroMLError

DIRECTORY_VARIABLE = "DISTROML_GPU_LOCKS"
"""The variable that passes the lock directory to a container, whose uid and TMPDIR may differ."""
CLAIM_TIMEOUT_S: Final = 30.0
"""How long to wait for a GPU's lock. A killed process holds it until the driver has cleaned up."""
CLAIM_POLL_S: Final = 0.05


class Claim(NamedTuple):
    place: int
    """The index of the claimed GPU among the requested UUIDs."""
    descriptor: int
    """The lock file's descriptor. The lock is held for as long as it stays open."""


def lock_directory() -> Path:
    if named := os.environ.get(DIRECTORY_VARIABLE):
        return Path(named)
    return Path(tempfile.gettempdir()) / f"distroml-gpus-{os.getuid()}"


def claim(
    directory: Path,
    uuids: Sequence[str],
    timeout_s: float = CLAIM_TIMEOUT_S,
    check: Callable[[], None] = lambda: None,
) -> Claim:
    """Lock the first free GPU in ``uuids``, waiting up to ``timeout_s`` for one.

    The lock lasts until this process exits. ``check`` runs between attempts, and may raise to abort the wait.

    Raises:
        DistroMLError: none became free in time.
    """
    directory.mkdir(mode=0o700, exist_ok=True)
    ends_s = time.monotonic() + timeout_s
    while True:
        for place, uuid in enumerate(uuids):
            # Drop the UUID's prefix, to match the lock names that earlier releases took from torch.
            name = uuid.removeprefix("GPU-").removeprefix("MIG-").replace("/", "-")
            if (descriptor := _lock(directory / f"{name}.lock")) is not None:
                return Claim(place, descriptor)
        if time.monotonic() >= ends_s:
            raise DistroMLError(_taken(uuids, timeout_s))
        check()
        time.sleep(CLAIM_POLL_S)


def _taken(uuids: Sequence[str], timeout_s: float) -> str:
    if len(uuids) == 1:
        return (
            f"GPU {uuids[0]} has been taken by another process for {timeout_s:g} s. If it does not end, drain the GPU; "
            "if several nodes run on this host, give each its own GPUs with CUDA_VISIBLE_DEVICES."
        )
    return (
        f"All {len(uuids)} GPUs of this node have been taken by other workers for {timeout_s:g} s; "
        "start the node with as many slots as it has GPUs (--slots)."
    )


def _lock(path: Path) -> int | None:
    """Try to lock a file. Return its descriptor, or None if another process holds it.

    The file is world-writable, because isolated workers of different users share the directory.
    """
    with contextlib.suppress(FileExistsError):
        path.touch(exist_ok=False)
        path.chmod(0o666)
    try:
        descriptor = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
    except PermissionError:  # its creator is about to lock it
        return None
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor
