"""The grace period of a script that is asked to exit, and the file that publishes its deadline."""

from __future__ import annotations

import contextlib
import math
import os
import time
from pathlib import Path
from typing import Final

from distroml.common.files import replacing

VARIABLE: Final = "DISTROML_DEADLINE_FILE"
GRACE_S: Final = 30.0
"""The grace period when a run is stopped. It matches torchrun's."""
MOVE_GRACE_S: Final = 18.0
"""The default grace period when a run will resume elsewhere or later."""
FILES_S, FILES_SHARE = 7.0, 0.1
"""The time reserved from a termination notice for replicating files, in seconds and as a fraction."""


def grace_within(notice_s: float) -> float:
    """Return the script's grace period within a termination notice of ``notice_s`` seconds.

    If the notice is short, only ``FILES_SHARE`` of it is reserved for replicating files.
    """
    return min(notice_s * (1 - FILES_SHARE), max(MOVE_GRACE_S, notice_s - FILES_S))


def file_of(run_dir: str, worker: int) -> Path:
    return Path(run_dir, "workers", str(worker), "deadline")


def announce(file: Path, left_s: float | None) -> None:
    """Write the Unix time at which the script will be killed, rounded down, to ``file``.

    If ``left_s`` is None, remove the file instead.
    """
    with contextlib.suppress(OSError):  # a full disk must not prevent the shutdown
        if left_s is None:
            file.unlink(missing_ok=True)
            return
        with replacing(file, file.with_suffix(".new")) as draft:
            draft.write_text(f"{math.floor(10 * (time.time() + left_s)) / 10:.1f}\n")


def time_left() -> float | None:
    """Return the seconds until this script is killed, or None if it has not been asked to exit.

    Outside a script job, the result is always None. A shorter notice may follow the first, so call this function again
    before each part of a long save.
    """
    try:
        return max(0.0, float(Path(os.environ[VARIABLE]).read_text()) - time.time())
    except (KeyError, OSError, ValueError):
        return None
