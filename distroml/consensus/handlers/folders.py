"""Handlers for nodes' commits of a run's working directory and kept state, and for reports of failed commits."""

from __future__ import annotations

from collections.abc import Container
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.chains import with_dependents_updated
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    current_job,
    updated,
    with_job,
    with_reason,
)
from distroml.consensus.state import ClusterState
from distroml.model import ASSIGNED, Job, JobStatus, KeptFolder
from distroml.model import commands as c
from distroml.model.commands.checkpoints import CommitState, DropStates, NoteUnstored
from distroml.model.jobs.job import Ending
from distroml.model.jobs.saved import Unstored, UnstoredKind, whole_state
from distroml.model.levels import Feature

MAX_SET_ASIDE: Final = 256
"""The maximum number of trees of displaced files per job. Any more stay on their node."""
MAX_PARTIAL_STATES: Final = 2
"""How many states that lack ranks a job keeps. Nodes that were stopped within a snapshot store two."""


def _commit_folder(state: ClusterState, context: Context, command: c.CommitFolder) -> Change:
    job = current_job(state, command.job_id, command.generation, *JobStatus, outgoing=True)
    folder, part = job.folder or KeptFolder(), command.part
    settled = [
        note for note in job.unstored if note.node == part.node and note.sequence <= part.sequence
    ]
    # Unless the commit was recorded as queued, garbage collection may have deleted its blobs.
    if job.terminal and not any(note.is_queued for note in settled):
        raise Refused("wrong-status", f"job '{job.job_id}' is {job.status}")
    if command.since < folder.since:
        raise Refused(
            "stale-generation",
            f"the files of job '{job.job_id}' are those of generation {folder.since}, not {command.since}",
        )
    # The new base includes everything valid from the earlier parts.
    if command.since > folder.since:
        folder = KeptFolder(
            since=command.since,
            base=command.base,
            node_count=command.node_count,
            set_aside=folder.set_aside,
            states=folder.states,
            states_since=folder.states_since,
        )
    if folder.has_commit(part.node, command.since, part.sequence):
        return Change(state, job_id=job.job_id)
    others = (other for other in folder.parts if other.node != part.node)
    parts = tuple(sorted((*others, part), key=lambda other: other.node_rank))
    folder = replace(folder, parts=parts, index=context.index)
    if state.level >= Feature.FOLDER_COMMIT_TIMES:
        folder = replace(folder, committed_at=context.at)
    if state.level >= Feature.FILES_SET_ASIDE:
        set_aside = tuple(dict.fromkeys((*folder.set_aside, *command.set_aside)))
        folder = replace(folder, set_aside=set_aside[:MAX_SET_ASIDE])
    unstored = tuple(note for note in job.unstored if note not in settled)
    # Not stamped as a change: writing files must not postpone timers that run from the job's last change.
    job = replace(job, folder=folder, unstored=unstored)
    state = with_job(state, job)
    return Change(with_dependents_updated(state, job) if settled else state, job_id=job.job_id)


def _commit_state(state: ClusterState, context: Context, command: CommitState) -> Change:
    job = current_job(state, command.job_id, command.generation, *ASSIGNED, JobStatus.RECOVERING)
    folder, new = job.folder or KeptFolder(), command.part
    if job.spec.script is None:
        raise Refused("wrong-status", f"job '{job.job_id}' has no script")
    if not folder.states_since <= new.generation <= command.generation:
        raise Refused(
            "stale-generation",
            f"job '{job.job_id}' has no use for a state of generation {new.generation}",
        )
    parts = [old for old in folder.states if (old.node, old.snapshot) != (new.node, new.snapshot)]
    parts.append(new)
    whole = [part.snapshot for part in whole_state(parts)[:1]]
    newer = sorted({part.snapshot for part in parts if [part.snapshot] > whole})
    staying = (*whole, *newer[-MAX_PARTIAL_STATES:])
    states = tuple(part for part in parts if part.snapshot in staying)
    job = replace(job, folder=replace(folder, states=states, index=context.index))
    return Change(with_job(state, job), job_id=job.job_id)


def _drop_states(state: ClusterState, context: Context, command: DropStates) -> Change:
    job = current_job(state, command.job_id, command.generation, *ASSIGNED)
    folder, since = job.folder or KeptFolder(), command.generation
    states = tuple(part for part in folder.states if part.generation >= since)
    folder = replace(folder, states=states, states_since=since, index=context.index)
    return Change(with_job(state, replace(job, folder=folder)), job_id=job.job_id)


def folder_at_the_end(job: Job, status: JobStatus) -> KeptFolder | None:
    """Return a finishing job's folder, which keeps its state unless the script has done all its work."""
    is_done = status is JobStatus.COMPLETED and not job.limited
    return replace(job.folder, states=()) if job.folder and is_done else job.folder


def _note_unstored(state: ClusterState, context: Context, command: NoteUnstored) -> Change:
    job = current_job(state, command.job_id, command.generation, *JobStatus, outgoing=True)
    folder, kind = job.folder or KeptFolder(), command.kind
    if job.status is JobStatus.COMPLETED or (job.terminal and kind is UnstoredKind.CHECKPOINT):
        raise Refused("wrong-status", f"job '{job.job_id}' is {job.status}")
    notes = {(note.node, note.kind.is_from_agent): note for note in job.unstored}
    before = notes.get((command.node, kind.is_from_agent))
    if (
        command.since < folder.since
        or folder.has_commit(command.node, command.since, command.sequence)
        or (before is not None and before.sequence > command.sequence)
    ):
        return Change(state, job_id=job.job_id)
    notes[command.node, kind.is_from_agent] = Unstored(
        node=command.node,
        kind=kind,
        problem=command.problem,
        since=before.since if before else context.at,
        sequence=command.sequence,
    )
    ordered = sorted(notes.values(), key=lambda note: (note.kind.is_limit, not note.problem))
    noted = replace(job, unstored=tuple(ordered))
    # Only the start of a wait is stamped as a change, which ends the job's time in training.
    begins_to_wait = noted.waits_for_store and not job.waits_for_store
    state = updated(state, noted, context) if begins_to_wait else with_job(state, noted)
    return Change(with_dependents_updated(state, noted), job_id=job.job_id)


def with_commits_lost(state: ClusterState, removed_nodes: Container[str]) -> ClusterState:
    """Mark the queued commits of removed nodes as lost. A node that returns reports them again."""

    def given_up(note: Unstored) -> Unstored:
        if note.is_queued and note.node in removed_nodes:
            return replace(note, kind=UnstoredKind.LOST, problem="the node was removed")
        return note

    changed = {
        job.job_id: replace(job, unstored=tuple(map(given_up, job.unstored)))
        for job in state.jobs.values()
        if job.unstored
    }
    return replace(state, jobs=state.jobs | changed) if changed else state


def postponed(
    state: ClusterState, context: Context, job: Job, command: c.FinishRun
) -> Change | None:
    """Defer a script's completion until its files are stored; return None if it need not wait."""
    is_stored = job.spec.script is None or all(note.kind.is_limit for note in job.unstored)
    if is_stored or command.status is not JobStatus.COMPLETED:
        return None
    ending = job.ending or Ending(reason=command.reason, result=command.result, at=context.at)
    reason = "its script has ended, and it completes once its files are stored"
    return with_reason(state, job, context, reason, ending=ending)


HANDLERS: Final[Handlers] = {
    c.CommitFolder: _commit_folder,
    CommitState: _commit_state,
    DropStates: _drop_states,
    NoteUnstored: _note_unstored,
}
