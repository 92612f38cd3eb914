"""Measures one rank's cost per step from the kernel's counters (proc(5)), identically for all sides."""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

import msgspec
from msgspec import Struct

from bench.processes import Broken

WARM_STEPS = 3
"""The unmeasured initial steps, which allocate buffers and the optimizer state."""
_RESET_PEAK = "5"


class StepCost(Struct, frozen=True):
    """The cost of one step on one rank."""

    wall_s: float
    cpu_s: float
    sent_bytes: float
    peak_bytes: float
    """The peak resident memory, excluding mapped files and the usage before the model was built."""


class Probe:
    """A recorder that writes a rank's ``StepCost`` to ``directory`` after the last step. Create it before the model."""

    def __init__(self, directory: Path, steps: int) -> None:
        self._directory, self._steps = directory, steps
        self._idle_kib = counters("status")["RssAnon"]
        self._began = _totals()

    def after_step(self, done: int) -> None:
        if done == WARM_STEPS:
            reset_peak()
            self._began = _totals()
        elif done == self._steps:
            wall_s, cpu_s, sent_bytes = (
                (now - began) / (done - WARM_STEPS)
                for now, began in zip(_totals(), self._began, strict=True)
            )
            memory = counters("status")
            peak_kib = memory["VmHWM"] - memory["RssFile"] - self._idle_kib
            cost = StepCost(wall_s, cpu_s, sent_bytes, peak_kib * 1024)
            (self._directory / f"{os.getpid()}.cost").write_bytes(msgspec.json.encode(cost))


def collect(directory: Path, ranks: int) -> StepCost:
    """Read and delete the ranks' cost files. Return the mean costs and the highest peak memory.

    Raises:
        Broken: the number of files is not ``ranks``.
    """
    costs = []
    for file in sorted(directory.glob("*.cost")):
        costs.append(msgspec.json.decode(file.read_bytes(), type=StepCost))
        file.unlink()
    if len(costs) != ranks:
        raise Broken(f"{len(costs)} processes were measured, not {ranks}")
    return StepCost(
        wall_s=sum(cost.wall_s for cost in costs) / ranks,
        cpu_s=sum(cost.cpu_s for cost in costs) / ranks,
        sent_bytes=sum(cost.sent_bytes for cost in costs) / ranks,
        peak_bytes=max(cost.peak_bytes for cost in costs),
    )


def _totals() -> tuple[float, float, float]:
    # Gloo sends with writev, which counts as writing; these jobs write no files.
    return time.monotonic(), time.process_time(), counters("io")["wchar"]


def reset_peak() -> None:
    """Reset ``VmHWM`` to the current resident memory."""
    Path("/proc/self/clear_refs").write_text(_RESET_PEAK)


def counters(file: str) -> dict[str, int]:
    """Parse the named numbers in a file under ``/proc/self``."""
    text = Path("/proc/self", file).read_text()
    return {name: int(value) for name, value in re.findall(r"(?m)^(\w+):\s+(\d+)", text)}
