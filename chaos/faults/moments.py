"""Bounded waits for the moments at which the cluster is most vulnerable to a fault."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterable, Sequence
from pathlib import Path

from chaos.cluster import Cluster
from chaos.faults.strike import Unfit
from chaos.processes import Process, Role
from chaos.scripts.saves import HALF_WRITTEN_S
from chaos.scripts.witness import SAVING
from distroml.errors import DistroMLError

POLL_S = 0.01
WAIT_S = 10.0


async def recovery(cluster: Cluster) -> None:
    """Wait until a job is recovering or starting. Raise ``Unfit`` on timeout."""
    deadline_s = time.monotonic() + WAIT_S
    async with cluster.client(timeout_s=2.0) as client:
        while time.monotonic() < deadline_s:
            with contextlib.suppress(DistroMLError, OSError):
                for status in ("RECOVERING", "STARTING"):
                    if (await client.jobs(status=status, limit=1))["jobs"]:
                        return
            await asyncio.sleep(POLL_S)
    raise Unfit(f"no job was seen to recover within {WAIT_S:g} s")


async def checkpoint_appears(cluster: Cluster) -> Path:
    """Wait for a new checkpoint directory and return its path within the store. Raise ``Unfit`` on timeout."""
    known = set(checkpoint_directories(cluster.store_dirs))
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        if fresh := set(checkpoint_directories(cluster.store_dirs)) - known:
            return Path(*max(fresh).parts[-4:])  # job, run, "checkpoints", step
        await asyncio.sleep(POLL_S)
    raise Unfit(f"no checkpoint was begun within {WAIT_S:g} s")


async def save(cluster: Cluster) -> Process:
    """Wait until a script is in the middle of a save, and return it. Raise ``Unfit`` on timeout."""
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        for script in cluster.processes(Role.SCRIPT):
            if script.name == SAVING:
                return script
        await asyncio.sleep(HALF_WRITTEN_S / 4)
    raise Unfit(f"no script was seen to save within {WAIT_S:g} s")


async def election(cluster: Cluster, names: Sequence[str], leader: str) -> None:
    """Wait until one of the named nodes stops following the dead ``leader``. Raise ``Unfit`` on timeout."""
    deadline_s = time.monotonic() + WAIT_S
    while time.monotonic() < deadline_s:
        for health in await asyncio.gather(*(cluster.health(name) for name in names)):
            if health is not None and (health["leader"] != leader or health["role"] == "candidate"):
                return
        await asyncio.sleep(POLL_S)
    raise Unfit(f"no election was seen within {WAIT_S:g} s")


def checkpoint_directories(stores: Iterable[Path]) -> list[Path]:
    """List all checkpoint directories in the stores, complete or not, ordered by step within each run."""
    directories: list[Path] = []
    for store in stores:
        with contextlib.suppress(OSError):
            directories += sorted(store.glob("*/*/checkpoints/ckpt_step_*"))
    return directories
