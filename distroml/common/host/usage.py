"""Measurement of a node's total CPU and memory usage, and of a thread's time in the run queue."""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from msgspec import Struct

from distroml.common.host.capacity import Capacity, meminfo
from distroml.common.host.cgroups import groups_of, read_text

MEASURE_S = 1.0
"""The minimum interval between measurements. CPU time has a resolution of 10 ms, so shorter ones are imprecise."""
_TICKS_PER_S = os.sysconf("SC_CLK_TCK")
_WORKING = (0, 1, 2, 5, 6)
"""Columns of ``/proc/stat`` in which a CPU is busy: user, nice, system, irq, softirq (proc_stat(5))."""


class Use(Struct, frozen=True):
    """One measurement of a node's CPU and memory usage."""

    cpu_percent: float = 0.0
    """Share of the node's allowed CPU time that was used since the last measurement."""
    memory_bytes: int = 0


class Usage:
    """A meter for a node's CPU and memory usage, which caches each measurement for ``MEASURE_S``.

    Args:
        root: the file system root; overridden in tests.
        monotonic: a monotonic clock, in seconds.
    """

    def __init__(
        self,
        capacity: Capacity,
        *,
        root: Path = Path("/"),
        monotonic: Callable[[], float] = time.monotonic,
    ) -> None:
        self._capacity = capacity
        self._root = root
        self._monotonic = monotonic
        self._meter = _meter(capacity, root)
        self._measured_s = monotonic()
        self._cpu_s = self._meter()
        self._use = Use(0.0, memory_in_use(capacity, root))

    def now(self) -> Use:
        """Return the current usage, measuring again if the cached value is stale."""
        now_s = self._monotonic()
        elapsed_s = now_s - self._measured_s
        if elapsed_s >= MEASURE_S:
            cpu_s = self._meter()
            share = (cpu_s - self._cpu_s) / (elapsed_s * self._capacity.cpus)
            percent = round(min(max(share * 100, 0.0), 100.0), 1)
            self._use = Use(percent, memory_in_use(self._capacity, self._root))
            self._measured_s, self._cpu_s = now_s, cpu_s
        return self._use


class RunQueue:
    """A meter for the time that the creating thread was runnable but waiting for a CPU."""

    def __init__(self) -> None:
        self._file: int | None = None
        with suppress(OSError):
            self._file = os.open("/proc/thread-self/schedstat", os.O_RDONLY)

    def waited_s(self) -> float:
        """Return the thread's total wait time, or 0 if the kernel does not track it."""
        return 0.0 if self._file is None else int(os.pread(self._file, 128, 0).split()[1]) / 1e9

    def close(self) -> None:
        if self._file is not None:
            os.close(self._file)
            self._file = None


def processors_id() -> int:
    """Return a hash of this machine's identity and this process's CPU affinity.

    Processes on the same CPUs get the same value, even in different containers.
    """
    machine = read_text(Path("/proc/sys/kernel/random/boot_id")) or os.uname().nodename
    allowed = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    return zlib.crc32(f"{machine} {allowed}".encode())


def _meter(capacity: Capacity, root: Path) -> Callable[[], float]:
    """Return a function that reads the CPU seconds used so far out of this node's allowance.

    Under a quota that is the usage of the group with the quota; otherwise that of everything on the
    same CPUs.
    """
    if capacity.quota is None:
        return lambda: busy_cpu_s(read_text(root / "proc/stat"), capacity.processors)
    group = capacity.quota.group
    if read_text(group / "cpu.max"):
        return lambda: _field(read_text(group / "cpu.stat"), "usage_usec") / 1e6
    # Version 1 counts in a hierarchy of its own, which may be mounted elsewhere.
    quotas, counts = groups_of("cpu", root), groups_of("cpuacct", root)
    above = len(quotas.directories) - quotas.directories.index(group)
    counted = counts.directories[-above] if above <= len(counts.directories) else group
    return lambda: int(read_text(counted / "cpuacct.usage") or 0) / 1e9


def busy_cpu_s(stat: str, processors: frozenset[int]) -> float:
    """Return the busy seconds of the given CPUs since boot, from the contents of ``/proc/stat``."""
    ticks = 0
    for line in stat.splitlines():
        name, *columns = line.split()
        if name.startswith("cpu") and name[3:].isdecimal() and int(name[3:]) in processors:
            ticks += sum(int(columns[i]) for i in _WORKING)
    return ticks / _TICKS_PER_S


def memory_in_use(capacity: Capacity, root: Path = Path("/")) -> int:
    """Return the bytes of memory that cannot be reclaimed immediately, which excludes the clean file cache.

    A group's cache grows up to its limit, and the kernel reclaims the active part too. Its ``file`` and ``cache``
    counters would include shared memory, which the lists of file pages do not.
    """
    group = capacity.memory_group
    if group is None:
        memory = meminfo(root)
        return memory.get("MemTotal", 0) - memory.get("MemAvailable", 0)
    used, stat = read_text(group / "memory.current"), read_text(group / "memory.stat")
    cached, unwritten = ("active_file", "inactive_file"), ("file_dirty", "file_writeback")
    if not used:
        used = read_text(group / "memory.usage_in_bytes")
        cached = "total_active_file", "total_inactive_file"
        unwritten = "total_dirty", "total_writeback"
    clean_bytes = sum(_field(stat, name) for name in cached)
    clean_bytes -= sum(_field(stat, name) for name in unwritten)
    return max(0, int(used or 0) - max(0, clean_bytes) - _field(stat, "slab_reclaimable"))


def shared_memory_in_use(capacity: Capacity, root: Path = Path("/")) -> int:
    """Return the part of ``memory_in_use`` that is shared memory or files in memory, as in ``/dev/shm``."""
    if capacity.memory_group is None:
        return meminfo(root).get("Shmem", 0)
    stat = read_text(capacity.memory_group / "memory.stat")
    return _field(stat, "total_shmem") or _field(stat, "shmem")


def _field(stat: str, name: str) -> int:
    """Return the value of ``name`` in a file of name-number lines, or 0 if it is missing."""
    for line in stat.splitlines():
        known, _, value = line.partition(" ")
        if known == name:
            return int(value)
    return 0
