"""Formats the outcome of a script's restart for status reasons and incidents.

Only the script knows where it resumes, and it reports that after its generation starts training. The outcome is then
appended to the generation's reason, which also marks it as recorded. These strings are part of the replicated state, so
rewording them requires a new feature level.
"""

from __future__ import annotations

from typing import Final

from distroml.model import Generation, Job
from distroml.model.datasets.task_jobs import is_dataset_job
from distroml.model.levels import Feature

_OUTCOME: Final = "; after this restart "
_PENDING: Final = "; it is not known yet whether its script resumed or started over"
_UNKNOWN_SOURCE: Final = "not known whether it resumed or started over"


def is_restart(job: Job, level: int) -> bool:
    """Return whether the job's generation restarts a user's script and must report the outcome."""
    is_script = job.spec.script is not None and not is_dataset_job(job.spec)
    return is_script and level >= Feature.RESTART_OUTCOMES and job.generation_number > 1


def is_recorded(generation: Generation) -> bool:
    """Return whether a generation's restart outcome is recorded, even if only as unknown."""
    return _OUTCOME in generation.reason


def is_news(generation: Generation, resume_step: int | None) -> bool:
    """Return whether ``resume_step`` adds information to the recorded outcome.

    A script may print a step before its optimizer reveals where it resumed.
    """
    recorded = generation.reason.partition(_OUTCOME)[2]
    return not recorded or (recorded == _clause(None) and resume_step is not None)


def outcome(resume_step: int | None) -> str:
    """Describe a restart's outcome, such as ``resumed from step 40``."""
    if resume_step is None:
        return _UNKNOWN_SOURCE
    return f"resumed from step {resume_step}" if resume_step else "started over at step 0"


def source(resume_step: int | None, how: str) -> str:
    """Build an incident's ``source`` from the outcome and the workers' report of how they started."""
    return f"{outcome(resume_step)} ({how})" if how else outcome(resume_step)


def revised_source(before: str, resume_step: int | None) -> str:
    """Return an incident's ``source`` with its outcome replaced."""
    return source(resume_step, before.partition(" (")[2].removesuffix(")"))


def pending(reason: str) -> str:
    """Append to a reason that the restart's outcome is not known yet."""
    return reason + _PENDING


def with_outcome(reason: str, resume_step: int | None) -> str:
    """Return a job's or generation's reason with the restart outcome added or replaced."""
    return f"{reason.removesuffix(_PENDING).partition(_OUTCOME)[0]}{_OUTCOME}{_clause(resume_step)}"


def at_the_end(reason: str, generation: Generation) -> str:
    """Append the last restart's outcome to the reason of a finishing job."""
    clause = generation.reason.partition(_OUTCOME)[2] or _clause(None)
    return f"{reason}; after its last restart {clause}"


def _clause(resume_step: int | None) -> str:
    return f"it is {_UNKNOWN_SOURCE}" if resume_step is None else f"it {outcome(resume_step)}"
