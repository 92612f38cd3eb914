"""Times how long ``state_script`` takes to reach its state directory after a signal, and the disk's own speed."""

from __future__ import annotations

import asyncio
import os
import shutil
import tempfile
import time
from pathlib import Path

from bench import torchrun
from bench.processes import within
from bench.real.timing import Run
from distroml.runtime.checkpoint.kept.folder import StateFolder

STEPS_BEFORE_SIGNAL = 20
POLL_S, TIMEOUT_S = 0.02, 300.0
BLOCK_BYTES = 64 * 2**20


async def signal_to_disk(place: Path, ranks: int) -> tuple[float, int]:
    """Return the seconds from SIGTERM to the launcher until a state is whole, and the size of its files."""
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
            async with within(TIMEOUT_S, "the state"):
                while not folder.whole_states():  # noqa: ASYNC110
                    await asyncio.sleep(POLL_S)
            seconds = time.monotonic() - signalled_s
    size_bytes = sum(map(folder.store.size, folder.store.list("")))
    shutil.rmtree(folder.place)
    os.sync()
    return seconds, size_bytes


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
