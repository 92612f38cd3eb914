"""What steady steps cost one rank, by the kernel's counters (proc(5)): so all sides are measured alike."""

from __future__ import annotations

import os
import re
import time
from pathlib import Path

import msgspec
from msgspec import Struct

from bench.processes import Broken

WARM_STEPS = 3
"""Not counted: they make buffers and the optimizer's state."""
_RESET_PEAK = "5"


class StepCost(Struct, frozen=True):
    """Of one rank and step."""

    wall_s: float
    cpu_s: float
    sent_bytes: float
    peak_bytes: float
    """Most resident memory, beyond mapped files and what the process had before it built the model."""


class Probe:
    """Made before the model. After the last step it leaves a file in ``directory``."""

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
    """Take the files that the ranks have left: the means of their costs, and the greatest peak.

    Raises:
        Broken: there are more or fewer than ``ranks``.
    """
    found = []
    for file in sorted(directory.glob("*.cost")):
        found.append(msgspec.json.decode(file.read_bytes(), type=StepCost))
        file.unlink()
    if len(found) != ranks:
        raise Broken(f"{len(found)} processes were measured, not {ranks}")
    return StepCost(
        wall_s=sum(one.wall_s for one in found) / ranks,
        cpu_s=sum(one.cpu_s for one in found) / ranks,
        sent_bytes=sum(one.sent_bytes for one in found) / ranks,
        peak_bytes=max(one.peak_bytes for one in found),
    )


def _totals() -> tuple[float, float, float]:
    # Gloo sends with writev, which counts as writing; these jobs write no files.
    return time.monotonic(), time.process_time(), counters("io")["wchar"]


def reset_peak() -> None:
    """Let ``VmHWM`` begin again with what is resident now."""
    Path("/proc/self/clear_refs").write_text(_RESET_PEAK)


def counters(file: str) -> dict[str, int]:
    """The numbers in a file of ``/proc/self``, by name."""
    text = Path("/proc/self", file).read_text()
    return {name: int(value) for name, value in re.findall(r"(?m)^(\w+):\s+(\d+)", text)}
