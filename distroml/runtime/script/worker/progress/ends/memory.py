"""Follows the memory of one start of a script, and finds out whether the kernel has killed a process of it."""

from __future__ import annotations

import signal
import time
from collections import deque
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.host.capacity import Capacity, capacity, meminfo
from distroml.common.host.memory.oom_kills import OomKills
from distroml.common.host.process_tree import read_proc, stat_of
from distroml.common.host.usage import memory_in_use, shared_memory_in_use
from distroml.model.jobs.evidence.ends import Kill, MemoryUser, Proof
from distroml.runtime.script.worker.processes.descendants import own_memory_bytes
from distroml.runtime.script.worker.progress.ends import users
from distroml.runtime.script.worker.progress.ends.curve import MIB, Curve, Sample

SAMPLE_S: Final = 0.9
"""The least time between two samples. Each poll of a calm script is late enough."""
GROWTH: Final = 1.03
"""The factor over its earlier peak from which a script is not calm, so that its curve has a sample of each second."""
SURE_S: Final = 5.0
"""The longest time between two looks at a counter in which a rise and a death count as one event."""
NOTICED_S: Final = 30.0
"""The time that a script may take to fail after a child process was killed."""
MAX_RISES, MAX_KNOWN = 16, 1024


class Rise(NamedTuple):
    """A rise of the kernel's counts of kills, without those of the rank's standby process."""

    at_s: float
    window_s: float
    """The time since the counts were last seen unchanged."""
    in_group: int
    struck: frozenset[int]
    """The rank's processes that died at the same time."""
    is_logged: bool = False
    """Whether the kernel's log names all victims."""


def proof_of(rises: Sequence[Rise], victim: int | None, *, is_known: bool) -> Proof:
    """Return what the counters prove about a process that the kernel's log does not name.

    Args:
        victim: its pid, or None for any of the rank's processes.
        is_known: whether the process was ever seen. One that lived for less than a second may not have been.
    """
    suspects = [
        rise
        for rise in rises
        if (victim in rise.struck or not is_known if victim else rise.struck)
        and not (rise.is_logged and victim)
    ]
    if not suspects:
        return Proof.INNOCENT
    is_sure = any(
        rise.in_group > 0 and rise.window_s <= SURE_S and not rise.is_logged for rise in suspects
    )
    return Proof.COUNTER if is_sure else Proof.UNSURE


class _Process(NamedTuple):
    name: str
    inherited_bytes: int
    """The memory that it may share with its parent since a fork."""
    own_bytes: int


class MemoryWatch:
    """The watch over one start.

    Args:
        programs: the parent of the run's program directories.
        dismissed: the standby processes that the worker itself has killed, to which it may add at any time.
    """

    def __init__(self, kills: OomKills, programs: Path, dismissed: Collection[int] = ()) -> None:
        self._kills, self._programs, self._dismissed = kills, programs, dismissed
        kills.open_log(from_now=True)
        self._counts, self._counted_s = kills.counts(), time.monotonic()
        self._capacity: Capacity = capacity()
        self._curve, self._sampled_s = Curve(), 0.0
        self._peak_bytes, self.is_growing = 0, False
        self._known: dict[int, _Process] = {}
        self._living: set[int] = set()
        self._vanished: set[int] = set()
        """The processes that a sample has missed since the last look at the counters."""
        self._standby: Collection[int] = ()
        self._killed_standby: set[int] = set()
        self._rises: deque[Rise] = deque(maxlen=MAX_RISES)
        self._users: dict[int, MemoryUser] = {}
        self._shared_bytes, self._left_bytes = 0, self._capacity.memory_bytes
        """The shared memory and all memory in use just after the last kill."""

    def poll(self, pids: Sequence[int], standby: Collection[int], step: int) -> None:
        """Look at the counters, and take a sample if one is due. ``pids`` has parents before their children."""
        self._count()
        self._standby = standby
        if (now_s := time.monotonic()) - self._sampled_s >= SAMPLE_S:
            self._sampled_s = now_s
            self._sample(pids, step, now_s)

    def kill_of(self, victim: int | None, rank: int, *, is_rank: bool) -> Kill:
        """Return the facts about a process that got SIGKILL; ``victim`` is None if its pid is not known.

        Args:
            is_rank: whether it is the script's own process, and not a child.
        """
        self._count()
        self._kills.read_log()
        now_s, logged = time.monotonic(), self._kills.logged
        rises = [rise for rise in self._rises if now_s - rise.at_s <= NOTICED_S]
        struck = [pid for rise in rises for pid in rise.struck]
        pid = victim or max(struck, key=lambda pid: (pid in logged, self._bytes(pid)), default=0)
        proof = proof_of(rises, victim, is_known=victim in self._known)
        if entry := logged.get(pid):
            proof = Proof.LOG
        elif self._counts == (None, None):
            proof = Proof.UNKNOWN
        limit_bytes = self._capacity.memory_bytes if self._capacity.memory_group else 0
        if entry and entry.limit_bytes is not None:
            limit_bytes = entry.limit_bytes
        elif proof in (Proof.LOG, Proof.COUNTER):
            limit_bytes = self._kills.reached_limit_bytes()
        victim_bytes = entry.private_bytes if entry else self._bytes(pid)
        if proof is Proof.COUNTER and limit_bytes in (0, self._capacity.memory_bytes):
            # It may have grown since the last sample. What its death has freed shows that.
            used_bytes = memory_in_use(self._capacity) if is_rank else self._left_bytes
            is_measured = bool(limit_bytes) == bool(self._capacity.memory_group)
            freed_bytes = self._capacity.memory_bytes - used_bytes if is_measured else 0
            victim_bytes = max(victim_bytes, freed_bytes)
        name = "" if is_rank or pid not in self._known else self._known[pid].name
        found = self._users | {pid: MemoryUser(rank, name, victim_bytes // MIB)}
        found = found if proof in (Proof.LOG, Proof.COUNTER) else {}
        ranking = sorted((user for user in found.values() if user.mib), key=lambda user: -user.mib)
        return Kill(
            proof=proof,
            limit_mib=(limit_bytes or meminfo().get("MemTotal", 0)) // MIB,
            is_cgroup=limit_bytes > 0,
            victim_mib=victim_bytes // MIB,
            shared_mib=self._shared_bytes // MIB,
            curve=self._curve.until(
                next((rise.at_s for rise in rises if pid in rise.struck), now_s)
            ),
            users=tuple(ranking[: users.MAX_USERS]),
        )

    def _bytes(self, pid: int) -> int:
        return self._known[pid].own_bytes if pid in self._known else 0

    def _count(self) -> None:
        before, since_s = self._counts, self._counted_s
        self._counts, self._counted_s = self._kills.counts(), time.monotonic()
        vanished, self._vanished = self._vanished, set()
        if self._counts == before:
            return
        in_group, on_host = (
            (now or 0) - (then or 0) for now, then in zip(self._counts, before, strict=True)
        )
        dying = set(filter(_is_dying, self._standby)) - set(self._dismissed)
        harmless, self._killed_standby = len(dying - self._killed_standby), dying
        is_logged = self._kills.read_log() >= max(in_group, on_host, 1)
        if max(in_group, on_host) <= harmless:
            return
        struck = frozenset(filter(_is_dying, self._living | vanished))
        self._living -= struck
        window_s = self._counted_s - since_s
        self._rises.append(Rise(self._counted_s, window_s, in_group - harmless, struck, is_logged))
        if struck or in_group:
            self._users = users.biggest(self._capacity.memory_group, self._programs)
            self._shared_bytes = shared_memory_in_use(self._capacity)
            self._left_bytes = memory_in_use(self._capacity)

    def _sample(self, pids: Sequence[int], step: int, now_s: float) -> None:
        rank_bytes, self._vanished, self._living = 0, self._living, set()
        for pid in dict.fromkeys(pids):
            own_bytes, stat = own_memory_bytes(pid), stat_of(pid)
            if stat is None or stat.state == "Z":
                continue
            before = self._known.pop(pid, None)
            inherited = before.inherited_bytes if before else self._bytes(stat.parent)
            inherited = min(inherited, own_bytes)
            own_bytes = own_bytes or (before.own_bytes if before else 0)  # it is about to die
            self._known[pid] = _Process(stat.name.decode(errors="replace"), inherited, own_bytes)
            self._living.add(pid)
            rank_bytes += own_bytes - inherited
        self._vanished -= self._living
        self._known = dict(list(self._known.items())[-MAX_KNOWN:])
        self.is_growing = rank_bytes > GROWTH * self._peak_bytes
        self._peak_bytes = max(self._peak_bytes, rank_bytes)
        if rank_bytes:
            self._curve.add(Sample(now_s, step, rank_bytes, memory_in_use(self._capacity)))


def _is_dying(pid: int) -> bool:
    """Return whether a process is gone, or has got SIGKILL. A big one takes seconds to free its memory."""
    lines = read_proc(Path(f"/proc/{pid}/status")).splitlines()
    status = {name: value.strip() for name, _, value in (line.partition(b":") for line in lines)}
    is_pending = int(status.get(b"ShdPnd", b"0"), 16) >> (signal.SIGKILL - 1) & 1
    return bool(is_pending) or status.get(b"State", b"Z").startswith((b"Z", b"X"))
