"""Runs ``snapshot_script`` on two ranks, and reads how long its step boundaries and its plain copies have taken."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench import torchrun
from bench.real.timing import Run


class Timing(NamedTuple):
    """A step of rank 0. The CPU times are those of the script's thread, which other load changes less."""

    began_s: float
    boundary_s: float
    """The time since the end of the step before."""
    boundary_cpu_s: float
    copy_s: float = 0.0
    copy_cpu_s: float = 0.0


async def timings(
    place: Path,
    options: Sequence[str],
    arguments: Sequence[str],
    steps: int,
    launcher: str,
    every: str = "",
) -> list[Timing]:
    """Return the timings of the first ``steps``. ``every`` sets the interval between snapshots."""
    run, path = Run(place), place / "timings"
    script = (f"{__package__}.snapshot_script", f"--stamps={run.stamps}", f"--timings={path}")
    with tempfile.TemporaryDirectory() as temporary:  # it is killed before it can clean up
        variables = {"TMPDIR": temporary, "DISTROML_SNAPSHOT_EVERY": every}
        async with torchrun.launched(options, (*script, *arguments), place, variables, launcher):
            await run.until(lambda stamp: stamp.step >= steps, rank=0)
    return [Timing(*json.loads(line)) for line in path.read_text().splitlines()[:steps]]
