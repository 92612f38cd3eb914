"""What speaks against a host: jobs that failed there and not elsewhere, and what their checks have found."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct

from distroml.model.accounts import ALL_PROJECTS
from distroml.model.jobs.incidents import FailureKind, Incident

_FAULTS: Final = (FailureKind.ERROR, FailureKind.EXIT, FailureKind.HANG, FailureKind.START_TIMEOUT)
_KILLS: Final = ("SIGKILL", "SIGTERM")
FAULT_MARK_S: Final = 86_400.0
SLOW_MARK_S: Final = 3600.0
"""How long marks last. What slows a host down often passes."""


class FailedJob(Struct, frozen=True, gc=False, array_like=True):
    """A job that failed on a node, and has run well without it since; or another of its program has."""

    at: float
    job_id: str
    project: str


class Mark(Struct, frozen=True, gc=False, kw_only=True):
    """An anomaly that a job has blamed on a node."""

    at: float
    job_id: str
    project: str
    kind: FailureKind
    gpu: str = ""
    """Its UUID, if the rank had one."""

    @property
    def is_fault(self) -> bool:
        """False: the node was only slow."""
        return self.kind is not FailureKind.SLOW_HOST

    @property
    def expires_at(self) -> float:
        return self.at + (FAULT_MARK_S if self.is_fault else SLOW_MARK_S)


class HostFailures(Struct, frozen=True, gc=False, kw_only=True):
    """Of a node; it outlasts restarts, until ``drain --undo``."""

    failed_jobs: tuple[FailedJob, ...] = ()
    """The oldest first."""
    aside_for: tuple[str, ...] = ()
    """The projects whose jobs get no new ranks there, or ``ALL_PROJECTS``."""
    since: float = 0.0
    """Failures before this are forgiven."""
    marks: tuple[Mark, ...] = ()
    """The oldest first. Expired ones stay until the next is added."""
    faulty_for: tuple[str, ...] = ()
    """The projects for which it has given wrong bits repeatedly. Their jobs run there only if they cannot run elsewhere."""

    @property
    def is_marked(self) -> bool:
        return bool(self.marks or self.faulty_for)

    def marks_at(self, now: float) -> tuple[Mark, ...]:
        """Those that have not expired."""
        return tuple(one for one in self.marks if one.expires_at > now)

    def is_slow_for(self, project: str, now: float) -> bool:
        return any(one.project == project and not one.is_fault for one in self.marks_at(now))

    def is_aside_for(self, project: str) -> bool:
        return project in self.aside_for or ALL_PROJECTS in self.aside_for


def host_faults(incidents: Sequence[Incident]) -> list[tuple[str, Incident]]:
    """The incidents that may be their host's doing, each with its name.

    A kill or a hang may come from anywhere, and is fixed fastest in place. So it counts only when it recurs before a step.
    """
    found = []
    for before, one in zip((None, *incidents), incidents, strict=False):
        cause = one.cause
        if cause.node is None or cause.kind not in _FAULTS:
            continue
        recurs = before and before.cause.node == cause.node
        is_stuck = before and recurs and one.highest_step <= before.highest_step
        if is_stuck or not (cause.signal in _KILLS or cause.kind is FailureKind.HANG):
            found.append((cause.node, one))
    return found
