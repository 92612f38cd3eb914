"""Evidence that a host is faulty: jobs that failed only there, and anomalies that health checks blamed on it."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final

from msgspec import Struct
from msgspec.structs import replace

from distroml.model.accounts import ALL_PROJECTS
from distroml.model.jobs.incidents import FailureKind, Incident

_FAULTS: Final = (FailureKind.ERROR, FailureKind.EXIT, FailureKind.HANG, FailureKind.START_TIMEOUT)
_KILLS: Final = ("SIGKILL", "SIGTERM")
FAULT_MARK_S: Final = 86_400.0
SLOW_MARK_S: Final = 3600.0
"""How long an anomaly counts against a host: wrong results, and slowness, which is often temporary."""


class FailedJob(Struct, frozen=True, gc=False, array_like=True):
    """A job that failed on a node, after which it or another job of the same program ran well elsewhere."""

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
    """The UUID of the rank's GPU, if it had one."""
    is_repeated: bool = False
    """Whether the job repeatedly got wrong results on the node, so that the project's other jobs prefer other hosts."""

    @property
    def is_fault(self) -> bool:
        """Whether the node computed wrong results, rather than only being slow."""
        return self.kind is not FailureKind.SLOW_HOST

    @property
    def expires_at(self) -> float:
        return self.at + (FAULT_MARK_S if self.is_fault else SLOW_MARK_S)


class Exclusion(Struct, frozen=True, gc=False, kw_only=True):
    """A record that sets a host aside for one job or one user.

    It applies to a job that got wrong results on the host, until that job finishes, or to a user whose jobs failed
    there. Their own code may be the cause, so it affects nobody else.
    """

    project: str
    job_ids: tuple[str, ...]
    """The jobs that the evidence comes from."""
    user: str | None = None
    """The submitter of those jobs, as in ``Job.submitted_by``, or None if the exclusion applies only to the job."""
    expires_at: float | None = None

    def is_for_job(self, job_id: str) -> bool:
        return self.user is None and job_id in self.job_ids

    def is_for_user(self, project: str, user: str) -> bool:
        return (self.project, self.user) == (project, user)

    def has_expired(self, now: float) -> bool:
        return self.expires_at is not None and self.expires_at <= now


class HostFailures(Struct, frozen=True, gc=False, kw_only=True):
    """The failure history of a node. It survives restarts and is cleared by ``drain --undo``."""

    failed_jobs: tuple[FailedJob, ...] = ()
    """The jobs that failed on this node but not elsewhere, oldest first."""
    aside_for: tuple[str, ...] = ()
    """The projects whose jobs get no new ranks there, or ``ALL_PROJECTS``."""
    since: float = 0.0
    """The time before which failures are ignored."""
    marks: tuple[Mark, ...] = ()
    """The anomalies blamed on this node, oldest first. Expired marks are dropped when the next one is added."""
    faulty_for: tuple[str, ...] = ()
    """The projects for which the node repeatedly computed wrong results. Their jobs run there only as a last resort."""
    exclusions: tuple[Exclusion, ...] = ()
    """The exclusions per job or user. From ``Feature.EXCLUSIONS`` on, they are added instead of ``aside_for`` and
    ``faulty_for``.
    """

    @property
    def is_marked(self) -> bool:
        return bool(self.marks or self.faulty_for or self.exclusions)

    def marks_at(self, now: float) -> tuple[Mark, ...]:
        """Return the anomalies blamed on this node that have not expired at time ``now``."""
        return tuple(mark for mark in self.marks if mark.expires_at > now)

    def is_slow_for(self, project: str, now: float) -> bool:
        return any(mark.project == project and not mark.is_fault for mark in self.marks_at(now))

    def is_faulty_for(self, project: str, job_id: str) -> bool:
        """Return whether the host is set aside for this job because of wrong results."""
        return project in self.faulty_for or any(
            exclusion.is_for_job(job_id) for exclusion in self.exclusions
        )

    def excludes_user(self, project: str, user: str) -> bool:
        """Return whether the host is set aside for this user's jobs, because several have failed there."""
        return any(exclusion.is_for_user(project, user) for exclusion in self.exclusions)

    def is_suspect_for(self, project: str, now: float) -> bool:
        """Return whether this project should prefer other hosts, because of other jobs' wrong results or failures here."""
        has_erred = any(mark.is_repeated and mark.project == project for mark in self.marks_at(now))
        return has_erred or any(exclusion.user is not None for exclusion in self.exclusions)

    def without_job(self, job_id: str) -> HostFailures:
        """Return a copy without a job's exclusions and its reports that the host is slow.

        Its reports of wrong results stay until they expire.
        """
        return replace(
            self,
            marks=tuple(mark for mark in self.marks if mark.is_fault or mark.job_id != job_id),
            exclusions=tuple(
                exclusion for exclusion in self.exclusions if not exclusion.is_for_job(job_id)
            ),
        )

    def is_aside_for(self, project: str) -> bool:
        return project in self.aside_for or ALL_PROJECTS in self.aside_for


def host_faults(incidents: Sequence[Incident]) -> list[tuple[str, Incident]]:
    """Return the incidents that their host may have caused, as ``(node name, incident)`` pairs.

    A kill or hang can have any cause and is fixed fastest on the same host, so it counts only if it recurs there
    without progress.
    """
    faults = []
    for before, incident in zip((None, *incidents), incidents, strict=False):
        cause = incident.cause
        if cause.node is None or cause.kind not in _FAULTS:
            continue
        recurs = before and before.cause.node == cause.node
        is_stuck = before and recurs and incident.highest_step <= before.highest_step
        if is_stuck or not (cause.signal in _KILLS or cause.kind is FailureKind.HANG):
            faults.append((cause.node, incident))
    return faults
