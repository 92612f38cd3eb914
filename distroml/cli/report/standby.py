"""Tells whether a job's standby processes are warm, and what that costs. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from distroml.cli.report.verdicts import wrapped
from distroml.common.text.quantities import first_of
from distroml.common.text.sizes import size
from distroml.model.layout.obstacles import NotWarm
from distroml.model.layout.script_facts import MAX_TURNS
from distroml.model.nodes.names import host_of
from distroml.spec.scripts import REHEARSE_AFTER

if TYPE_CHECKING:
    from distroml.client.types import JobView, Standby

MAX_NAMED_HOSTS: Final = 8
_LEFT_TO_SPARES: Final = (str(NotWarm.NO_FREE_GPU()), str(NotWarm.ACCELERATOR()))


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
    """Return why a rank has no standby process that rehearses, naming the rank unless all have none.

    That its GPU is busy is no reason while the job has a spare, which rehearses instead.
    """
    generation = job.get("current_generation")
    known = _LEFT_TO_SPARES if generation and generation.get("spares") else ()
    reasons = {
        worker["rank"]: reason
        for worker in job["workers"]
        if (process := worker.get("standby")) and (reason := process.get("why_no_rehearsal"))
        if reason not in known
    }
    if not reasons:
        return ""
    rank = min(reasons)
    return reasons[rank] + ("" if len(reasons) == len(job["workers"]) else f" (rank {rank})")


def coverage(job: JobView, own_host: str = "") -> str:
    """Say for which hosts the spares are warm, and why not for the others. Say nothing while they still rehearse."""
    spares, generation = job.get("spares", []), job.get("current_generation")
    if not generation or len(spares) < len(generation.get("spares", [])):
        return ""
    turns = [
        (turn["rank"], turn["readiness"])
        for spare in spares
        for turn in (spare, *spare.get("later", []))
    ]
    is_stale = any(spare["generation"] != job["generation"] for spare in spares)
    if is_stale or any(readiness == "rehearsing" for _, readiness in turns):
        return ""
    warm = {rank for rank, readiness in turns if readiness == "warm"}
    why = next(filter(None, (spare.get("why_cold") for spare in spares)), "")
    if not warm:
        return why and f"no spare is warm: {why}"
    hosts = {worker["node"]: True for worker in job["workers"]}
    hosts |= {worker["node"]: False for worker in job["workers"] if worker["rank"] not in warm}
    covered = [host for host, is_warm in hosts.items() if is_warm]
    if len(covered) == len(hosts):
        return "a spare is warm for whichever host is lost"
    if not why and any(readiness == "cold" for _, readiness in turns):
        return ""  # those ranks have yet to record their setup, or say themselves why they cannot
    why = why or f"a spare rehearses up to {MAX_TURNS} hosts, with one rank on each of its slots"
    if not covered:
        return f"a spare is warm for {len(warm)} of {len(job['workers'])} ranks, but for no whole host: {why}"
    names = first_of(
        [host_of(node, own_host) if own_host else node for node in covered], MAX_NAMED_HOSTS
    )
    return f"a spare is warm for {len(covered)} of {len(hosts)} hosts ({names}), and not for the others: {why}"


class Rehearsals:
    """A source of messages: once that all standby processes are warm, once why one is not, and whom the spares cover."""

    def __init__(self, columns: int, launcher_host: str) -> None:
        self._columns, self._host = columns, launcher_host
        self._setting = f"{'' if launcher_host else '--env '}{REHEARSE_AFTER}=never"
        self._has_told_warm = self._has_told_why = False
        self._has_seen_why = False
        self._coverage = ""

    def about(self, job: JobView) -> list[list[str]]:
        """Return the messages that are due."""
        messages = self._about_ranks(job)
        if (text := coverage(job, self._host)) not in ("", self._coverage):
            self._coverage = text
            messages.append(wrapped(text, self._columns))
        return messages

    def _about_ranks(self, job: JobView) -> list[list[str]]:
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
