"""Pure functions that compute how a log entry changed a run."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from typing import TypeVar

import msgspec
from msgspec import Struct

from distroml.consensus.state import ClusterState
from distroml.model import Checkpoint, Generation, Incident, Job, JobStatus, levels

_T = TypeVar("_T")


class Run(Struct, frozen=True, kw_only=True):
    """A version of a job at a given log index, as it is written to the archive."""

    index: int
    level: int
    job: Job
    project_uid: str
    forgotten_at: float | None = None
    refounded_index: int = 0
    """The log index at which the cluster was last restored or revived."""

    def record(self) -> bytes:
        """Serialize the job at the cluster's feature level, so that every node can read it."""
        return msgspec.msgpack.encode(levels.as_of(self.level, self.job))


class State(Struct, frozen=True):
    """A change of a run's status, or of the reason for its status."""

    index: int
    at: float
    status: JobStatus
    reason: str
    generation: int
    inferred: bool = False
    """Whether this was inferred from the job's record, without seeing the entry. ``at`` is then an upper bound."""


class Change(Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The parts of a run that one log entry changed. If a part appears twice, the later version wins."""

    index: int
    at: float
    states: tuple[State, ...] = ()
    generations: tuple[Generation, ...] = ()
    incidents: tuple[Incident, ...] = ()
    checkpoints: tuple[Checkpoint, ...] = ()
    retired: tuple[Checkpoint, ...] = ()


def run_in(state: ClusterState, job: Job) -> Run:
    """Wrap a job as a ``Run`` at the log index of ``state``."""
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
    """Return whether a restore has undone a result, a failure or a whole run that the archived job records.

    Writing ``job`` would then overwrite that history. Lost training and checkpoints alone do not count, because
    generation numbers skip ahead after a restore.
    """
    failures = {incident.observed_at for incident in job.incidents}
    return (
        (stored.terminal and stored.finished_at != job.finished_at)
        or (stored.generation is not None and stored.run_id != job.run_id)
        or any(incident.observed_at not in failures for incident in stored.incidents[-1:])
    )


def changes_of(
    before: ClusterState, after: ClusterState, job_ids: Iterable[str], at: float
) -> Iterator[tuple[Run, Change | None]]:
    """Yield the run and its change, if any, for each of ``job_ids`` that one log entry modified or removed."""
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
    """Reconstruct a run's history from its current record, for when log entries may have been missed."""
    job = run.job
    queued = State(job.submit_index, job.created_at, JobStatus.QUEUED, "submitted", 0, True)
    at = job.finished_at or job.changed_at
    last = State(job.change_index, at, job.status, job.reason, job.generation_number, True)
    whole = _between(None, job, run.index, at)
    return msgspec.structs.replace(whole, states=(last,) if job.imported else (queued, last))


def _between(old: Job | None, new: Job, index: int, at: float) -> Change:
    moved = old is None or (old.status, old.reason) != (new.status, new.reason)
    old_checkpoints = old.checkpoints if old else ()
    listed = {(checkpoint.step, checkpoint.generation) for checkpoint in new.checkpoints}
    return Change(
        index=index,
        at=at,
        states=(State(index, at, new.status, new.reason, new.generation_number),) if moved else (),
        generations=_differing(_generations(old), _generations(new)),
        incidents=_differing(old.all_incidents if old else (), new.all_incidents),
        checkpoints=_without(new.checkpoints, old_checkpoints),
        retired=tuple(
            checkpoint
            for checkpoint in old_checkpoints
            if (checkpoint.step, checkpoint.generation) not in listed
        ),
    )


def _generations(job: Job | None) -> list[Generation]:
    return (
        [generation for generation in (job.outgoing, job.generation) if generation] if job else []
    )


def _differing(old: Sequence[_T], new: Sequence[_T]) -> tuple[_T, ...]:
    """Return the removed parts followed by the added ones.

    A removed part may predate the archive, so this is the last chance to write it.
    """
    return _without(old, new) + _without(new, old)


def _without(parts: Sequence[_T], others: Sequence[_T]) -> tuple[_T, ...]:
    """Return the parts that are not in ``others``, compared by identity, since handlers reuse unchanged objects."""
    known = set(map(id, others))
    return tuple(part for part in parts if id(part) not in known)
