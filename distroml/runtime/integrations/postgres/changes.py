"""What a log entry did to a run. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar

import msgspec
from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.model import Checkpoint, Generation, Incident, Job, JobStatus, levels

_T = TypeVar("_T")


class Run(Struct, frozen=True, kw_only=True):
    """A job as it stood at a log index."""

    index: int
    level: int
    job: Job
    project_uid: str
    forgotten_at: float | None = None
    refounded_index: int = 0
    """Where the log began when the cluster was last restored or revived."""

    def record(self) -> bytes:
        """The job, as all nodes of the cluster can read it."""
        return msgspec.msgpack.encode(levels.as_of(self.level, self.job))


class State(Struct, frozen=True):
    """A status that a run entered, or a new reason for the one that it has."""

    index: int
    at: float
    status: JobStatus
    reason: str
    generation: int
    inferred: bool = False
    """The entry was not seen: the run had this status by then."""


class Change(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The parts of a run that differ after an entry. Of two versions of a part, the later one counts."""

    index: int
    at: float
    states: tuple[State, ...] = ()
    generations: tuple[Generation, ...] = ()
    incidents: tuple[Incident, ...] = ()
    checkpoints: tuple[Checkpoint, ...] = ()
    retired: tuple[Checkpoint, ...] = ()


def run_in(state: ClusterState, job: Job) -> Run:
    """A job of ``state`` as a run."""
    project = state.project(job.project)
    uid = project.uid if project else ""
    refounded_index = state.refoundings[-1].index if state.refoundings else 0
    return Run(
        index=state.index,
        level=state.level,
        job=job,
        project_uid=uid,
        refounded_index=refounded_index,
    )


def is_undone(stored: Job, job: Job) -> bool:
    """Whether a lost cluster had a result, a failure or a whole run of a job that the refounded one would overwrite.

    What it has merely trained and saved is no such thing: generations leap.
    """
    failures = {one.observed_at for one in job.incidents}
    return (
        (stored.terminal and stored.finished_at != job.finished_at)
        or (stored.generation is not None and stored.run_id != job.run_id)
        or any(one.observed_at not in failures for one in stored.incidents[-1:])
    )


def changes_of(
    before: ClusterState, after: ClusterState, job_ids: Iterable[str], at: float
) -> Iterator[tuple[Run, Change | None]]:
    """Those of the jobs that one entry changed or removed."""
    for job_id in job_ids:
        old, new = before.jobs.get(job_id), after.jobs.get(job_id)
        if new is not None and new.submit_index == after.index:
            old = None  # within a batch of submits, ``before`` has it already
        if new is not None and new is not old:
            change = _between(old, new, after.index, at)
            yield run_in(after, new), None if change == Change(index=after.index, at=at) else change
        elif new is None and old is not None:
            yield msgspec.structs.replace(run_in(after, old), forgotten_at=at), None


def as_known(run: Run) -> Change:
    """All that a job itself says of its past, for a run whose entries may not all have been seen."""
    job = run.job
    queued = State(job.submit_index, job.created_at, JobStatus.QUEUED, "submitted", 0, True)
    at = job.finished_at or job.changed_at
    last = State(job.change_index, at, job.status, job.reason, job.generation_number, True)
    whole = _between(None, job, run.index, at)
    return msgspec.structs.replace(whole, states=(last,) if job.imported else (queued, last))


def _between(old: Job | None, new: Job, index: int, at: float) -> Change:
    moved = old is None or (old.status, old.reason) != (new.status, new.reason)
    had = old.checkpoints if old else ()
    listed = {(one.step, one.generation) for one in new.checkpoints}
    return Change(
        index=index,
        at=at,
        states=(State(index, at, new.status, new.reason, new.generation_number),) if moved else (),
        generations=_differing(_generations(old), _generations(new)),
        incidents=_differing(old.all_incidents if old else (), new.all_incidents),
        checkpoints=_without(new.checkpoints, had),
        retired=tuple(one for one in had if (one.step, one.generation) not in listed),
    )


def _generations(job: Job | None) -> list[Generation]:
    return [one for one in (job.outgoing, job.generation) if one] if job else []


def _differing(old: Sequence[_T], new: Sequence[_T]) -> tuple[_T, ...]:
    """What went is included: it may be older than the archive, and this is the last chance."""
    return _without(old, new) + _without(new, old)


def _without(parts: Sequence[_T], others: Sequence[_T]) -> tuple[_T, ...]:
    """By identity, since handlers keep the objects that they do not change."""
    known = set(map(id, others))
    return tuple(one for one in parts if id(one) not in known)
