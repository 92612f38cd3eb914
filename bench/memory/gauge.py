"""The memory of one rank in each step, by the kernel's counters (proc(5))."""

from __future__ import annotations

import os
from pathlib import Path

import msgspec
from msgspec import Struct

from bench.strategies.probe import counters, reset_peak


class Reading(Struct, frozen=True):
    """Of one process, beyond its libraries and what it had before it built the model. Shared memory is divided among those who
    use it."""

    step: int
    """Steps done."""
    peak_bytes: int
    """The most since its reading before: with the start, a recovery or a checkpoint in between."""


class Gauge:
    """Made before the model. Leaves its readings in ``directory`` at once, since the process may be killed."""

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
    """Take the readings that the processes have left."""
    found = []
    for file in sorted(directory.glob("*.memory")):
        found += msgspec.json.Decoder(Reading).decode_lines(file.read_bytes())
        file.unlink()
    return found
