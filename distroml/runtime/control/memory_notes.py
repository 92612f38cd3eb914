"""Explains the kill of a worker, from the kernel's records and the log lines with the worker's memory estimate.

The agent stores the host memory estimate to explain an OOM kill, which the worker cannot report.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from distroml.common.host.capacity import meminfo
from distroml.common.host.memory.oom_kills import OomKills
from distroml.model.jobs.evidence.ends import Kill, Proof

_INFO, _WARNING = "distroml: {} memory: ", "distroml: warning: {} memory may run out. "


class MemoryNote(NamedTuple):
    """A human-readable memory estimate, and whether it warns that memory may run out."""

    text: str
    is_warning: bool

    def line(self, *, of_gpu: bool) -> str:
        prefix = _WARNING if self.is_warning else _INFO
        return prefix.format("GPU" if of_gpu else "host") + self.text


def host_note_in(lines: Iterable[str]) -> MemoryNote | None:
    """Find the estimate of host memory among lines of a worker's log."""
    info, warning = _INFO.format("host"), _WARNING.format("host")
    for line in lines:
        if line.startswith((info, warning)):
            text = line.removeprefix(info).removeprefix(warning)
            return MemoryNote(text, line.startswith(warning))
    return None


def explain_kill(error: str, note: MemoryNote | None) -> str:
    """Return the error for an external SIGKILL, adding the estimate if memory is the likely cause."""
    if note is not None and error.startswith("out of memory"):
        return f"{error}. {note.text}"
    if note is not None and note.is_warning and not error:
        return f"killed by SIGKILL, probably because its host was out of memory. {note.text}"
    return error


def past_kill(pid: int | None, kills: OomKills | None = None) -> Kill:
    """Return what the kernel still tells about a worker that got SIGKILL."""
    kills = kills or OomKills()
    counts = [count for count in kills.counts() if count is not None]
    if not any(counts):
        return Kill(is_of_worker=True, proof=Proof.INNOCENT if counts else Proof.UNKNOWN)
    is_readable = kills.open_log(from_now=False)
    kills.read_log()
    kills.close()
    if (logged := kills.logged.get(pid or 0)) is None:
        return Kill(is_of_worker=True, proof=Proof.INNOCENT if is_readable else Proof.UNSURE)
    limit_bytes = kills.reached_limit_bytes() if logged.limit_bytes is None else logged.limit_bytes
    return Kill(
        is_of_worker=True,
        proof=Proof.LOG,
        limit_mib=(limit_bytes or meminfo().get("MemTotal", 0)) // 2**20,
        is_cgroup=limit_bytes > 0,
        victim_mib=logged.private_bytes // 2**20,
    )
