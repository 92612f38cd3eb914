"""Tells whether a job's standby processes are warm, and what that costs. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from distroml.cli.report.verdicts import wrapped
from distroml.common.text.sizes import size
from distroml.spec.scripts import REHEARSE_AFTER

if TYPE_CHECKING:
    from distroml.client.types import JobView, Standby


def standby(job: JobView) -> str:
    """Describe how many of a script's standby processes are ready or warm, and the memory that they use."""
    if not job["spec"]["standby"]:
        return "off"
    if not (waiting := _standbys(job)):
        return "none"
    ready = sum(process["ready"] for process in waiting)
    warm = sum(process.get("is_warm", False) for process in waiting)
    counts = f"{ready} of {len(job['workers'])} ready" + (f", {warm} warm" if warm else "")
    return f"{counts}, {_memory(waiting)}"


def standby_of_rank(process: Standby) -> str:
    """Describe the state and the memory of one rank's standby processes."""
    state = "ready" if process["ready"] else "starting"
    if process.get("rehearsal_pid"):
        state = "warm" if process.get("is_warm") else f"{state}, rehearsing"
    return f"{state}, {_memory([process])}"


def why_no_rehearsal(job: JobView) -> str:
    """Return why a rank has no standby process that rehearses, naming the rank unless all have none."""
    reasons = {
        worker["rank"]: reason
        for worker in job["workers"]
        if (process := worker.get("standby")) and (reason := process.get("why_no_rehearsal"))
    }
    if not reasons:
        return ""
    rank = min(reasons)
    return reasons[rank] + ("" if len(reasons) == len(job["workers"]) else f" (rank {rank})")


class Rehearsals:
    """A source of two messages, each of which comes once: that all standby processes are warm, and why one is not."""

    def __init__(self, columns: int, *, is_launched: bool) -> None:
        self._columns = columns
        self._setting = f"{'' if is_launched else '--env '}{REHEARSE_AFTER}=never"
        self._has_told_warm = self._has_told_why = False
        self._has_seen_why = False

    def about(self, job: JobView) -> list[list[str]]:
        """Return the message that is due, if any."""
        waiting, why = _standbys(job), why_no_rehearsal(job)
        # The other ranks' reasons arrive within one look.
        is_settled, self._has_seen_why = self._has_seen_why, bool(why)
        if why and is_settled and not self._has_told_why:
            self._has_told_why = True
            return [wrapped(f"no standby process rehearses: {why}", self._columns)]
        warm = [process for process in waiting if process.get("is_warm")]
        decided = len(warm) + sum(bool(p.get("why_no_rehearsal")) for p in waiting)
        if warm and decided == len(job["workers"]) and not self._has_told_warm:
            self._has_told_warm = True
            return [
                [
                    f"standby processes are warm, and hold {_memory(waiting)} (to decline: {self._setting})"
                ]
            ]
        return []


def _standbys(job: JobView) -> list[Standby]:
    return [process for worker in job["workers"] if (process := worker.get("standby"))]


def _memory(processes: list[Standby]) -> str:
    return size(sum(process["memory_bytes"] for process in processes))
