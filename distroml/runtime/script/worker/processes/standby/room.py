"""Decides whether a host has the memory for a rehearsal, and for how long."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path
from typing import Final, NamedTuple

from distroml.common.host.capacity import Capacity, meminfo
from distroml.common.host.memory.claims import RESERVE_SHARE, Claim
from distroml.common.host.process_tree import descendants_of, read_proc, state_of
from distroml.common.host.usage import memory_in_use
from distroml.common.text.sizes import size
from distroml.model.layout.obstacles import NotWarm, Obstacle
from distroml.runtime.script.inside.injected.standby.guard import link
from distroml.runtime.script.worker.processes.descendants import own_memory_bytes

HEADROOM_SHARE: Final = 1 / 4
"""The share of the ranks' peak that must remain free, for their snapshots, evaluations and saves."""
START_FACTOR: Final = 4 / 3
"""The multiple of that which must be free at the start, so that a rehearsal does not give way at once."""
GROWTH_FACTOR, GROWTH_BYTES = 2, 2**30
"""A rehearsal may take this multiple of its rank's peak, and these bytes more."""


class Needs(NamedTuple):
    """The memory that a rehearsal is expected to take, and what it must leave free."""

    peak_bytes: int
    """The peak of the rank that it rehearses, or 0 if that is unknown."""
    headroom_bytes: int


def needs_of(peak_bytes: int, ranks: int, used_bytes: int) -> Needs:
    """Return the needs of a rehearsal on a host on which ``ranks`` train.

    Args:
        used_bytes: the memory in use under its limit, which shows if each rank has a limit of its own.
    """
    ranks_bytes = min(ranks * peak_bytes, max(peak_bytes, used_bytes))
    return Needs(peak_bytes, int(HEADROOM_SHARE * ranks_bytes))


def why_no_room(needs: Needs, room_bytes: int) -> Obstacle | None:
    """Return why a rehearsal cannot begin, or None."""
    spare_bytes = room_bytes - int(START_FACTOR * needs.headroom_bytes)
    if needs.peak_bytes <= spare_bytes:
        return None
    return NotWarm.NO_ROOM(needed=size(needs.peak_bytes), room=size(max(0, spare_bytes)))


def why_give_way(needs: Needs, held_bytes: int, room_bytes: int) -> Obstacle | None:
    """Return why a process that rehearses or is warm must end, or None."""
    if room_bytes < needs.headroom_bytes:
        return NotWarm.HOST_SHORT(size=size(held_bytes))
    if needs.peak_bytes and held_bytes > GROWTH_FACTOR * needs.peak_bytes + GROWTH_BYTES:
        return NotWarm.GREW(size=size(held_bytes), peak=size(needs.peak_bytes))
    return None


def room_bytes(limits: Capacity, claims: Sequence[Claim] = (), root: Path = Path("/")) -> int:
    """Return the memory that the host and the control group can spare, once ``claims`` have been taken in full."""
    in_group = limits.memory_bytes - memory_in_use(limits, root)
    on_host = meminfo(root).get("MemAvailable", in_group)
    for claim in claims:
        if state_of(claim.pid):
            pending_bytes = max(0, claim.expected_bytes - tree_bytes(claim.pid))
            on_host -= pending_bytes
            in_group -= pending_bytes if claim.group == group_of(limits) else 0
    return min(on_host, in_group) - int(RESERVE_SHARE * limits.memory_bytes)


def group_of(limits: Capacity) -> str:
    return str(limits.memory_group or "")


def tree_bytes(pid: int) -> int:
    """Return the private memory of a process and its descendants. Pages that they share since a fork count once."""
    children = descendants_of(pid)
    if all(map(_is_guard, children)):
        return sum(map(own_memory_bytes, (pid, *children)))  # which is much quicker
    return sum(
        _sizes(member, "smaps_rollup").get(b"Pss_Anon") or own_memory_bytes(member)
        for member in (pid, *children)
    )


def _is_guard(pid: int) -> bool:
    return link.START.encode() in read_proc(Path(f"/proc/{pid}/cmdline"))


def peak_bytes(pid: int) -> int:
    """Estimate the most private memory that a process and its descendants have had."""
    status = _sizes(pid, "status")
    return tree_bytes(pid) + max(0, status.get(b"VmHWM", 0) - status.get(b"VmRSS", 0))


def _sizes(pid: int, name: str) -> dict[bytes, int]:
    found = re.findall(rb"(\w+):\s+(\d+) kB", read_proc(Path(f"/proc/{pid}/{name}")))
    return {field: int(kib) * 1024 for field, kib in found}
