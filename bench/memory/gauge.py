"""The memory of one rank in each step, by the kernel's counters (proc(5))."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
from msgspec import Struct

from bench.strategies.probe import counters, reset_peak


class Reading(Struct, frozen=True):
    """The peak memory of one process, excluding its libraries and its usage before it built the model.

    Shared memory is divided among the processes that use it.
    """

    step: int
    """The number of completed steps."""
    peak_bytes: int
    """The peak since the previous reading, including any startup, recovery or checkpoint in between."""


class Gauge:
    """A recorder of a rank's peak memory in each step. Create it before the model.

    It writes each reading to ``directory`` immediately, since the process may be killed.
    """

    def __init__(self, directory: Path) -> None:
        self._file = directory / f"{os.getpid()}.memory"
        self._idle_kib = counters("status")["RssAnon"]
        reset_peak()

    def after_step(self, done: int) -> None:
        if not done:
            return
        now = counters("status")
        of_others_kib = now["RssShmem"] - counters("smaps_rollup")["Pss_Shmem"]
        peak_kib = now["VmHWM"] - now["RssFile"] - of_others_kib - self._idle_kib
        reset_peak()
        with self._file.open("ab") as file:
            file.write(msgspec.json.encode(Reading(done, 1024 * peak_kib)) + b"\n")


def collect(directory: Path) -> list[Reading]:
    """Read and delete the readings of all processes."""
    readings = []
    for file in sorted(directory.glob("*.memory")):
        readings += msgspec.json.Decoder(Reading).decode_lines(file.read_bytes())
        file.unlink()
    return readings
