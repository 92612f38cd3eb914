"""Memory and CPU limits for other processes, through control groups (v1 or v2) below this process's group."""

from __future__ import annotations

import contextlib
import errno
import os
import signal
from collections.abc import Iterable
from pathlib import Path

from msgspec import Struct

from distroml.common.host.capacity import capacity
from distroml.common.host.cgroups import Groups, groups_of, read_text

PERIOD_US, LEAST_QUOTA_US = 100_000, 1000
OOM_SCORE_ADJ = 500
LEAF = "distroml-node"
"""The child group to which the node's processes move: in cgroup v2, a group with limited children cannot hold
processes.
"""
MOVE_ROUNDS = 20
"""The number of passes that move processes to ``LEAF``. Processes that have not moved yet may start new ones."""
NEARLY_FULL = 0.95
_CONTROLLERS = ("memory", "cpu")


class Limits(Struct, frozen=True, kw_only=True):
    """Memory and CPU limits of a control group. None means unlimited."""

    memory_bytes: int | None = None
    cpus: float | None = None


class ChildGroups:
    """Manager of the child control groups named ``<prefix><number>``. Their state is always read from the kernel.

    Args:
        root: the file system root; overridden in tests.
    """

    def __init__(self, prefix: str, root: Path = Path("/")) -> None:
        self._prefix, self._root = prefix, root
        by_controller = {name: _above_leaf(groups_of(name, root)) for name in _CONTROLLERS}
        self._own = {name: groups for name, groups in by_controller.items() if groups.directories}

    def numbers(self) -> set[int]:
        """Return the numbers of the existing groups."""
        names = (
            path.name.removeprefix(self._prefix)
            for own in self._own.values()
            for path in own.directories[0].glob(f"{self._prefix}*")
        )
        return {int(name) for name in names if name.isdecimal()}

    def directories(self, number: int) -> list[Path]:
        """Return a group's directories. In cgroup v1 there is one per controller."""
        return sorted(filter(Path.is_dir, {self._path(name, number) for name in self._own}))

    def make(self, number: int, limits: Limits) -> None:
        """Create a group with the given limits.

        Raises:
            OSError: a limit cannot be set. The caller must clean up with ``remove``.
        """
        if limits.memory_bytes is not None:
            _limit_memory(*self._make("memory", number), limits.memory_bytes)
        if limits.cpus is not None:
            # Version 1 refuses a quota above that of a parent.
            _limit_cpus(*self._make("cpu", number), min(limits.cpus, capacity(self._root).cpus))

    def oom_kills(self, number: int) -> tuple[int, int]:
        """Return the number of OOM kills caused by the group's memory limit, and that limit in bytes."""
        if "memory" not in self._own:
            return 0, 0
        group = self._path("memory", number)
        version = self._own["memory"].version
        events = _counts(group / ("memory.events" if version == 2 else "memory.oom_control"))
        # ``oom_kill`` also counts kills for which the whole host was out of memory.
        kills = events.get("oom_kill", 0) if reached_limit_bytes(group, version) else 0
        return kills, _limit_bytes(group, version)

    def remove(self, number: int) -> bool:
        """Kill a group's remaining processes and remove the group. Return False if the caller must retry."""
        for group in self.directories(number):
            for pid in members_of(group):
                with contextlib.suppress(OSError):
                    os.kill(pid, signal.SIGKILL)
            with contextlib.suppress(OSError):
                group.rmdir()
        return not self.directories(number)

    def _make(self, controller: str, number: int) -> tuple[Path, int]:
        own = self._own.get(controller)
        if own is None:
            raise OSError(errno.ENOTSUP, f"no cgroup controller '{controller}' is mounted")
        if own.version == 2:
            _enable(controller, own)
        group = self._path(controller, number)
        group.mkdir(exist_ok=True)
        group.chmod(0o755)  # its processes read their limits, whichever user they have
        return group, own.version

    def _path(self, controller: str, number: int) -> Path:
        return self._own[controller].directories[0] / f"{self._prefix}{number}"


def reached_limit_bytes(group: Path, version: int) -> int:
    """Return a group's memory limit if the group has ever reached it, or else 0."""
    limit_bytes = _limit_bytes(group, version)
    if version == 2:
        # Only the local file leaves out the events of the groups below.
        events = _counts(group / "memory.events.local") or _counts(group / "memory.events")
        return limit_bytes if events.get("oom", 0) > 0 else 0
    is_reached = _count(group / "memory.max_usage_in_bytes") >= NEARLY_FULL * limit_bytes
    return limit_bytes if is_reached else 0


def _limit_bytes(group: Path, version: int) -> int:
    return _count(group / ("memory.max" if version == 2 else "memory.limit_in_bytes"))


def attach(pid: int, groups: Iterable[Path]) -> None:
    """Move a process into the given control groups, unless it is already a member or has exited."""
    for group in groups:
        if pid not in members_of(group):
            with contextlib.suppress(ProcessLookupError):
                (group / "cgroup.procs").write_text(str(pid))


def leave(groups: Iterable[Path]) -> None:
    """Move this process from some of the ``ChildGroups`` back to the node's own groups."""
    parents = (group.parent for group in groups)
    attach(
        os.getpid(), (parent / LEAF if (parent / LEAF).is_dir() else parent for parent in parents)
    )


def raise_oom_score() -> None:
    """When the host is out of memory, have the kernel kill this process rather than its node."""
    score = Path("/proc/self/oom_score_adj")
    with contextlib.suppress(OSError):
        score.write_text(str(max(int(score.read_text()), OOM_SCORE_ADJ)))


def _limit_memory(group: Path, version: int, limit_bytes: int) -> None:
    if version == 2:
        memory, swap, swap_bytes = "memory.max", "memory.swap.max", 0
    else:  # the second limit of v1 covers memory plus swap
        memory, swap = "memory.limit_in_bytes", "memory.memsw.limit_in_bytes"
        swap_bytes = limit_bytes
    (group / memory).write_text(str(limit_bytes))
    if (group / swap).exists():
        (group / swap).write_text(str(swap_bytes))
    if version == 1:  # the group may have inherited a disabled OOM killer
        (group / "memory.oom_control").write_text("0")


def _limit_cpus(group: Path, version: int, cpus: float) -> None:
    quota_us = max(int(cpus * PERIOD_US), LEAST_QUOTA_US)
    if version == 2:
        (group / "cpu.max").write_text(f"{quota_us} {PERIOD_US}")
    else:
        (group / "cpu.cfs_period_us").write_text(str(PERIOD_US))
        (group / "cpu.cfs_quota_us").write_text(str(quota_us))


def _enable(controller: str, own: Groups) -> None:
    """Enable a controller for the children of this process's cgroup v2 group."""
    group = own.directories[0]
    if controller in read_text(group / "cgroup.subtree_control").split():
        return
    if controller not in read_text(group / "cgroup.controllers").split() or not _is_delegated(own):
        raise OSError(
            errno.EPERM, f"the controller '{controller}' of {group} is not delegated to it"
        )
    (group / LEAF).mkdir(exist_ok=True)
    for _ in range(MOVE_ROUNDS):
        for pid in members_of(group):
            attach(pid, [group / LEAF])
    (group / "cgroup.subtree_control").write_text(f"+{controller}")


def _is_delegated(own: Groups) -> bool:
    """Return whether this process may manage its group: a container's top group, or one marked as delegated."""
    group = own.directories[0]
    is_container = len(own.directories) == 1 and (group / "cgroup.type").exists()
    if is_container or (group / LEAF).is_dir():
        return True
    with contextlib.suppress(OSError):
        return not {"trusted.delegate", "user.delegate"}.isdisjoint(os.listxattr(group))
    return False


def _above_leaf(own: Groups) -> Groups:
    in_leaf = own.version == 2 and own.directories and own.directories[0].name == LEAF
    return Groups(2, own.directories[1:]) if in_leaf else own


def members_of(group: Path) -> list[int]:
    """Return the pids in a group, omitting processes of other PID namespaces, which are listed as 0."""
    return [pid for pid in map(int, read_text(group / "cgroup.procs").split()) if pid]


def _counts(file: Path) -> dict[str, int]:
    words = read_text(file).split()
    return dict(zip(words[::2], map(int, words[1::2]), strict=False))


def _count(file: Path) -> int:
    text = read_text(file)
    return int(text) if text.isdecimal() else 0
