"""Pure choice of the stored state from which a script's ranks may start if their memory has none."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, NamedTuple

from distroml.model import Job, KeptFolder
from distroml.model.jobs.saved import StatePart, whole_state

_SAME: Final = ("script", "code", "env", "dataset", "environment", "image", "python", "in_place")
"""The fields in which a job must equal the one that it continues. A state would silently override a changed setting."""


class KeptState(NamedTuple):
    """A job's kept state, or the reason why it cannot use one."""

    owner: Job
    """The job that has stored it."""
    parts: tuple[StatePart, ...] = ()
    why_not: str = ""


def state_for(job: Job, find: Callable[[str], Job | None] = lambda job_id: None) -> KeptState:
    """Return the state for a job's newest generation: its own, or else that of the job that it continues.

    Args:
        find: returns a job by its id.
    """
    owner, folder, changed = job, job.folder or KeptFolder(), []
    parts = whole_state(folder.states)
    former = find(job.spec.continues) if job.spec.continues else None
    if former and former.project == job.project and not (parts or folder.states_since):
        owner, parts = former, whole_state(former.folder.states if former.folder else ())
        changed = [name for name in _SAME if getattr(job.spec, name) != getattr(former.spec, name)]
    if not parts or job.generation is None:
        return KeptState(job)
    unused, count = f"the stored state of step {parts[0].step} is not used", parts[0].rank_count
    if changed:
        advice = "; to continue from it, resubmit that job with --same-code and no other change"
        names = " and ".join(changed)
        return KeptState(job, (), f"{unused}, since job {owner.job_id} had another {names}{advice}")
    if count != (present := len(job.generation.members)):
        return KeptState(job, (), f"{unused}, since it is of {count} ranks, and not of {present}")
    return KeptState(owner, parts)
