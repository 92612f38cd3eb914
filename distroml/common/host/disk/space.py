"""Disk space limits for caches, which may share a file system with the Raft log and must never fill it."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

LEAST_BUDGET_BYTES = 2 * 1024**3
"""The minimum default cache limit: twice the working set that a job aims for."""
BUDGET_PARTS = 5
RESERVE_BYTES = 2 * 1024**3
RESERVE_PARTS = 20


def usual_budget_bytes(directory: Path) -> int:
    """Return the default cache limit, a fixed share of the disk but at least ``LEAST_BUDGET_BYTES``.

    The limit does not depend on what the cache holds, so a restart does not change it. The directory need not exist
    yet.
    """
    for path in (directory, *directory.parents):
        with contextlib.suppress(OSError):
            return max(LEAST_BUDGET_BYTES, shutil.disk_usage(path).total // BUDGET_PARTS)
    return LEAST_BUDGET_BYTES


def spare_bytes(directory: Path) -> int:
    """Return the free disk space minus a reserve for other writers, which may be negative. Can raise ``OSError``."""
    usage = shutil.disk_usage(directory)
    return usage.free - min(RESERVE_BYTES, usage.total // RESERVE_PARTS)
