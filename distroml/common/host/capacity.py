"""Detection of the CPUs and memory available to this process, which may be far less than the machine has."""

from __future__ import annotations

import os
import re
from pathlib import Path

from msgspec import Struct

from distroml.common.host.cgroups import Groups, groups_of, read_text

MAX_SLOTS = 1024


class Quota(Struct, frozen=True):
    """CPU time that a control group may use."""

    group: Path
    processors: float
    """Seconds of CPU time allowed per second."""


class Capacity(Struct, frozen=True, kw_only=True):
    """The CPUs and memory available to this process."""

    processors: frozenset[int]
    """The CPUs on which this process may run."""
    quota: Quota | None
    """The smallest CPU quota that applies, or None if there is none."""
    memory_bytes: int
    """The memory limit, or 0 if it is unknown."""
    memory_group: Path | None
    """The control group with the smallest limit; None if the machine's memory is the limit."""

    @property
    def cpus(self) -> float:
        """Available CPU time, as a number of CPUs."""
        have = float(len(self.processors))
        return min(have, self.quota.processors) if self.quota else have

    @property
    def slots(self) -> int:
        """The number of workers that can run at once. Each needs a full CPU, because all wait for the slowest."""
        return max(1, min(int(self.cpus), MAX_SLOTS))


def capacity(root: Path = Path("/")) -> Capacity:
    """Return the CPUs and memory that this process's affinity and control groups currently allow.

    Args:
        root: the file system root; overridden in tests.
    """
    limits = _memory_limits(groups_of("memory", root))
    machine_bytes = meminfo(root).get("MemTotal", 0)
    memory_bytes, group = min(limits, default=(machine_bytes, None), key=lambda limit: limit[0])
    if machine_bytes and memory_bytes >= machine_bytes:
        memory_bytes, group = machine_bytes, None
    return Capacity(
        processors=_processors(),
        quota=min(
            _quotas(groups_of("cpu", root)), default=None, key=lambda quota: quota.processors
        ),
        memory_bytes=memory_bytes,
        memory_group=group,
    )


def _processors() -> frozenset[int]:
    if hasattr(os, "sched_getaffinity"):
        return frozenset(os.sched_getaffinity(0))
    return frozenset(range(os.cpu_count() or 1))


def _quotas(groups: Groups) -> list[Quota]:
    """Return the CPU quota of each group that has one. ``max`` and negative numbers mean no quota."""
    quotas = []
    for group, text in groups.read("cpu.max" if groups.version == 2 else "cpu.cfs_quota_us"):
        quota_us, _, period_us = text.partition(" ")
        period_us = period_us or read_text(group / "cpu.cfs_period_us") or "100000"
        if quota_us.isdecimal() and period_us.isdecimal() and int(quota_us) and int(period_us):
            quotas.append(Quota(group, int(quota_us) / int(period_us)))
    return quotas


def _memory_limits(groups: Groups) -> list[tuple[int, Path]]:
    name = "memory.max" if groups.version == 2 else "memory.limit_in_bytes"
    return [(int(text), group) for group, text in groups.read(name) if text.isdecimal()]


def meminfo(root: Path = Path("/")) -> dict[str, int]:
    """Return the entries of ``/proc/meminfo``, in bytes."""
    entries = re.findall(r"(\S+): +(\d+) kB", read_text(root / "proc/meminfo"))
    return {name: int(kib) * 1024 for name, kib in entries}
