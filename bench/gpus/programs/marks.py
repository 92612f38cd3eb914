"""Notes when a process has passed each part of its start, and reports that with each of its steps.

The times are kept in the environment. A recovery would restore variables to those of the lost process.
"""

from __future__ import annotations

import json
import os
import time

STAMPS = "BENCH_STAMPS"
STEP_S = 0.5
"""The time for which a step sleeps, in place of a GPU's computation."""


def passed(part: str) -> None:
    """Note that this process has just finished its ``imports`` or its ``setup``."""
    os.environ[f"BENCH_{part}"] = repr(time.monotonic())


def stepped(step: int) -> None:
    """Append a ``bench.gpus.counts.Stamp`` to the file that ``STAMPS`` names."""
    os.environ.setdefault("BENCH_first_step", repr(time.monotonic()))
    stamp = {
        "rank": int(os.environ["RANK"]),
        "pid": os.getpid(),
        "host": os.environ["HOLLOW_HOST"],
        "step": step,
        "at_s": time.monotonic(),
    }
    for part in ("imports", "setup", "first_step"):
        stamp[f"{part}_s"] = float(os.environ[f"BENCH_{part}"])
    with open(os.environ[STAMPS], "a") as file:
        file.write(json.dumps(stamp) + "\n")
    time.sleep(STEP_S)
