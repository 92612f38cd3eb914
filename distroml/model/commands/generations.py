"""Commands with which the coordinator starts and ends the generations of a run."""

from __future__ import annotations

from distroml.model import (
    Cause,
    Culprit,
    Generation,
    JobStatus,
    Member,
    Result,
)
from distroml.model.commands.base import Command
from distroml.model.jobs.incidents import Attempt


class FormGeneration(Command, frozen=True, gc=False, kw_only=True):
    """Start a run's next generation: its first, one after a failure, or a planned change."""

    job_id: str
    generation: Generation
    out_of_turn: bool = False
    """Whether a QUEUED job starts by backfill; see ``Job.out_of_turn``."""
    reused: tuple[tuple[int, int, int], ...] = ()
    """The members that ``generation`` leaves out, as (first rank, its rank in the last generation, count); see ``reuse``."""


class MarkRunning(Command, frozen=True, gc=False, kw_only=True):
    """Record that all ranks of a generation are training. Each timestamp is the latest among the ranks, or None."""

    job_id: str
    generation: int
    total_steps: int
    """The run's total number of steps, or 0 if it is unknown, as for a dataset without a length."""
    left_at: float | None = None
    met_at: float | None = None
    restored_at: float | None = None
    resume_step: int | None = None
    """The number of completed steps when the ranks started training."""
    source: str = ""


class MarkStepped(Command, frozen=True, gc=False, kw_only=True):
    """Record that all ranks of a generation have completed their first step after a recovery."""

    job_id: str
    generation: int
    stepped_at: float
    """When the last rank completed that step."""
    resume_step: int | None = None
    """The step from which the ranks resumed, if that was not known earlier."""


class MarkFirstStep(Command, frozen=True, gc=False, kw_only=True):
    """Record that a script's start is over, because a rank has completed a step. One rank may be all that shows steps."""

    job_id: str
    generation: int
    stepped_at: float


class PlaceSpares(Command, frozen=True, gc=False, kw_only=True):
    """Replace the spares of a generation without changing its ranks."""

    job_id: str
    generation: int
    spares: tuple[Member, ...]
    reason: str
    gpus: tuple[str, ...] = ()
    """The GPUs of the spares, in the format of ``Generation.gpus``."""


class Failure(Command, frozen=True, gc=False, kw_only=True):
    """Base class of the commands that can create an incident. ``cause`` is None if nothing failed."""

    cause: Cause | None = None
    collateral: tuple[int, ...] = ()
    culprits: tuple[Culprit, ...] = ()
    observed_at: float = 0.0
    highest_step: int = 0
    appended: tuple[str, ...] = ()
    """See ``Incident.appended``. It belongs to the incident that has led to this generation."""


class FailGeneration(Failure, frozen=True, gc=False, kw_only=True):
    """End a generation because of ``cause``. The run recovers after ``backoff_s``."""

    job_id: str
    generation: int
    cause: Cause
    reason: str
    backoff_s: float
    ruled_out: tuple[str, ...] = ()
    """Replaces ``Job.ruled_out``."""
    attempt: Attempt | None = None
    """The failed attempt at in-place recovery, if any; see ``Incident.attempt``."""
    has_saved: bool = False
    """Whether a script that reports no steps has saved in this generation, which counts as progress."""


class VacateGeneration(Command, frozen=True, gc=False, kw_only=True):
    """Make a generation's ranks save a checkpoint at a step boundary and exit.

    This is used when the ranks must leave their nodes and no other process can take over their state. The next
    generation resumes from that checkpoint.
    """

    job_id: str
    generation: int
    reason: str
    leaving: tuple[int, ...] = ()
    """See ``Generation.leaving``."""


class AskForRoom(Command, frozen=True, gc=False, kw_only=True):
    """Ask a script's ranks to end with a memory snapshot at a step boundary, so that the next generation has more hosts.

    Unlike a vacated generation, it trains on as usual until then, and the request can be withdrawn.
    """

    job_id: str
    generation: int
    reason: str
    is_withdrawn: bool = False


class LimitRun(Command, frozen=True, gc=False, kw_only=True):
    """Make a run that has exceeded its time limit save its state at the next step boundary and exit."""

    job_id: str
    reason: str


class FinishRun(Failure, frozen=True, gc=False, kw_only=True):
    """Finish a run with ``status``: COMPLETED, FAILED (with the last failure) or CANCELLED."""

    job_id: str
    generation: int
    status: JobStatus
    reason: str
    result: Result | None = None


GenerationCommand = (
    FormGeneration
    | MarkRunning
    | MarkStepped
    | MarkFirstStep
    | PlaceSpares
    | FailGeneration
    | VacateGeneration
    | AskForRoom
    | LimitRun
    | FinishRun
)
