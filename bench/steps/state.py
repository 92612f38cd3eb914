"""Times how long ``state_script`` takes to reach its state directory after a signal, and the disk's own speed."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from bench import torchrun
from bench.processes import within
from bench.real.timing import Run
from distroml.runtime.checkpoint.kept.folder import StateFolder
from distroml.runtime.checkpoint.kept.format import PACKS

STEPS_BEFORE_SIGNAL = 20
POLL_S, TIMEOUT_S = 0.02, 300.0
BLOCK_BYTES = 64 * 2**20


class Timed(NamedTuple):
    """The seconds from a signal until the first file is begun and until the state is whole, and the size of its files."""

    snapshot_s: float
    total_s: float
    size_bytes: int


async def signal_to_disk(place: Path, ranks: int) -> Timed:
    """Send SIGTERM to the launcher, and time what follows."""
    run, folder = Run(place), StateFolder(str(place / "state"))
    options = ("--nproc-per-node", str(ranks), "--no-standby", "--state-dir", folder.place)
    script = (f"{__package__}.state_script", f"--stamps={run.stamps}")
    with tempfile.TemporaryDirectory() as temporary:  # it is killed before it can clean up
        variables = {"TMPDIR": temporary}
        async with torchrun.launched(
            options, script, place, variables, "distroml.launcher"
        ) as ours:
            await run.until(lambda stamp: stamp.step >= STEPS_BEFORE_SIGNAL)
            signalled_s = time.monotonic()
            ours.terminate()
            snapshot_s = await _time_of(lambda: any(place.glob(f"state/{PACKS}/*"))) - signalled_s
            total_s = await _time_of(folder.whole_states) - signalled_s
    size_bytes = sum(map(folder.store.size, folder.store.list("")))
    shutil.rmtree(folder.place)
    os.sync()
    return Timed(snapshot_s, total_s, size_bytes)


async def _time_of(condition: Callable[[], object]) -> float:
    async with within(TIMEOUT_S, "the state"):
        while not condition():  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)
    return time.monotonic()


def write_with_fsync_s(path: Path, size_bytes: int) -> float:
    """Return the seconds that writing so many bytes from memory to one file takes, with a final fsync."""
    block = memoryview(os.urandom(BLOCK_BYTES))
    began_s = time.monotonic()
    with path.open("wb") as file:
        for begin in range(0, size_bytes, BLOCK_BYTES):
            file.write(block[: size_bytes - begin])
        file.flush()
        os.fsync(file.fileno())
    seconds = time.monotonic() - began_s
    path.unlink()
    os.sync()
    return seconds
