"""Faults injected inside a process: failing or slow fsync, wall clock jumps and wrong arithmetic.

The harness writes a small JSON file per node, which the node's processes check before they sync a file or read the
clock. A fault can therefore start and stop at run time, and persists across restarts like a broken disk.
"""

from __future__ import annotations

import errno
import os
import time
from collections.abc import Callable
from enum import StrEnum
from pathlib import Path

import msgspec
from msgspec import Struct

VARIABLE = "CHAOS_FAILPOINTS"
"""The environment variable with the path of the failpoint file. Without it, no failpoints are installed."""
LOOK_AGAIN_S = 0.02
"""The minimum interval between checks of the file."""
HARMS = "harms"
"""The subdirectory of a run in which workers record the silent faults that they inject."""


class Hurts(StrEnum):
    """The target of a silent fault."""

    WEIGHT = "weight"
    OPTIMIZER = "optimizer"
    ACTIVATION = "activation"
    GRADIENT = "gradient"
    NAN = "loss"
    SPEED = "speed"


class Harm(Struct, frozen=True, kw_only=True):
    """A silent fault that ``chaos.under_test.harmed`` injects into training passes."""

    fault: int
    hurts: Hurts
    bit: int = 0
    """The float32 bit to flip."""
    jobs: tuple[str, ...]
    """The names of the affected jobs."""
    once: bool
    """Whether only one pass is affected: the first to create the fault's ``claim_of`` file."""


class SyncFault(Struct, frozen=True, kw_only=True):
    """A fault in syncing the files below the directory ``under``."""

    under: str
    error: bool = False
    """Whether the call fails with EIO without syncing."""
    pause_s: float = 0.0
    """The delay added to the call."""


class Failpoints(Struct, frozen=True, kw_only=True):
    """The active failpoints of one node."""

    syncs: tuple[SyncFault, ...] = ()
    wall_offset_s: float = 0.0
    harms: tuple[Harm, ...] = ()


def harms_folder(path: Path) -> Path:
    """Return the run's ``HARMS`` directory, given the path of a node's failpoint file."""
    return path.parent.parent / HARMS


def claim_of(folder: Path, fault: int) -> Path:
    return folder / f"{fault}.claimed"


def write(path: Path, failpoints: Failpoints) -> None:
    """Atomically replace a node's failpoint file."""
    fresh = path.with_suffix(".new")
    fresh.write_bytes(msgspec.json.encode(failpoints))
    fresh.replace(path)


class Watched:
    """A cached view of a failpoint file that reloads when the file is replaced."""

    def __init__(self, path: Path, monotonic: Callable[[], float] = time.monotonic) -> None:
        self._path = path
        self._monotonic = monotonic
        self._looked_s = float("-inf")
        self._version: tuple[int, int] | None = None
        self._now = Failpoints()

    def now(self) -> Failpoints:
        """Return the active failpoints, which are empty if the file does not exist."""
        if self._monotonic() - self._looked_s < LOOK_AGAIN_S:
            return self._now
        self._looked_s = self._monotonic()
        try:
            status = self._path.stat()
            version = (status.st_ino, status.st_mtime_ns)
            if version != self._version:
                self._now = msgspec.json.decode(self._path.read_bytes(), type=Failpoints)
                self._version = version
        except FileNotFoundError:
            self._now, self._version = Failpoints(), None
        return self._now


def install(path: Path) -> None:
    """Patch the sync and wall clock functions. Call this before any module imports them by name."""
    watched = Watched(path)
    for name in ("fsync", "fdatasync"):
        setattr(os, name, _failing(getattr(os, name), watched))
    real_s, real_ns = time.time, time.time_ns
    time.time = lambda: real_s() + watched.now().wall_offset_s
    time.time_ns = lambda: real_ns() + round(watched.now().wall_offset_s * 1e9)


def install_if_asked() -> None:
    """Install the failpoints if ``VARIABLE`` is set."""
    if path := os.environ.get(VARIABLE):
        install(Path(path))


def _failing(sync: Callable[[int], None], watched: Watched) -> Callable[[int], None]:
    def maybe(descriptor: int | object) -> None:
        number = descriptor if isinstance(descriptor, int) else descriptor.fileno()  # type: ignore[attr-defined]
        if faults := watched.now().syncs:
            path = os.readlink(f"/proc/self/fd/{number}")
            for fault in faults:
                if path.startswith(fault.under):
                    time.sleep(fault.pause_s)
                    if fault.error:
                        raise OSError(errno.EIO, os.strerror(errno.EIO), path)
        sync(number)

    return maybe
