"""How much of a file system a cache may take. It may share that with the log, which must never find it full."""

from __future__ import annotations

import contextlib
import shutil
from pathlib import Path

LEAST_BUDGET_BYTES = 2 * 1024**3
"""Twice what a job aims to have in play."""
BUDGET_PARTS = 5
RESERVE_BYTES = 2 * 1024**3
RESERVE_PARTS = 20


def usual_budget_bytes(directory: Path) -> int:
    """The same after each restart, whatever the cache holds. The directory need not exist yet."""
    for path in (directory, *directory.parents):
        with contextlib.suppress(OSError):
            return max(LEAST_BUDGET_BYTES, shutil.disk_usage(path).total // BUDGET_PARTS)
    return LEAST_BUDGET_BYTES


def spare_bytes(directory: Path) -> int:
    """What is free beyond a reserve for others; negative if that is touched. Raises ``OSError``."""
    usage = shutil.disk_usage(directory)
    return usage.free - min(RESERVE_BYTES, usage.total // RESERVE_PARTS)
