"""Handlers for the checkpoint life cycle.

A checkpoint is requested or due, started, then committed or abandoned. A committed checkpoint can be retired, removed
on request or marked corrupt. Checkpoints of unknown jobs can be imported.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgspec.structs import replace

from distroml.consensus.handlers.admission import check_storage, find_project
from distroml.consensus.handlers.change import (
    Change,
    Context,
    Handlers,
    Refused,
    current_job,
    find_job,
    make_room,
    new_event,
    updated,
    with_status,
)
from distroml.consensus.handlers.jobs import with_new_job
from distroml.consensus.handlers.leftovers import is_being_deleted, without_leftovers
from distroml.consensus.protected_checkpoints import deletable_checkpoints, indispensable, referred
from distroml.consensus.state import MAX_CHECKPOINTS, ClusterState
from distroml.model import ASSIGNED, Checkpoint, CheckpointStatus, Event, Job, JobStatus
from distroml.model import commands as c
from distroml.model.jobs.saved import best_steps
from distroml.model.levels import Feature

S = JobStatus
_TRAINING = (S.RUNNING, S.CHECKPOINTING)


def _request_checkpoint(
    state: ClusterState, context: Context, command: c.RequestCheckpoint
) -> Change:
    job = find_job(state, command.job_id)
    if job.spec.script is not None:
        raise Refused(
            "conflict", f"Job '{job.job_id}' runs a script, which saves its state by itself."
        )
    if not job.spec.checkpointing.enabled:
        raise Refused(
            "conflict",
            f"Job '{job.job_id}' was submitted with checkpointing.enabled false; it saves none.",
        )
    if job.status is S.STOPPING:
        raise Refused(
            "conflict", f"Job '{job.job_id}' is STOPPING; it saves a final checkpoint anyway."
        )
    if job.status not in (*_TRAINING, S.STARTING, S.RECOVERING):
        raise Refused(
            "conflict", f"Job '{job.job_id}' is {job.status}; only one that runs can save."
        )
    changed = updated(state, job, context, save_request=job.save_request + 1)
    return Change(changed, job_id=job.job_id)


def _begin_checkpoint(state: ClusterState, context: Context, command: c.BeginCheckpoint) -> Change:
    job = current_job(state, command.job_id, command.generation, S.RUNNING, outgoing=True)
    return with_status(
        state, job, context, S.CHECKPOINTING, f"saving checkpoint of step {command.step}"
    )


def _commit_checkpoint(
    state: ClusterState, context: Context, command: c.CommitCheckpoint
) -> Change:
    # A RECOVERING job's last generation may still commit what was complete before it failed.
    job = current_job(
        state,
        command.job_id,
        _generation_of(state, command),
        *ASSIGNED,
        S.RECOVERING,
        outgoing=True,
    )
    if job.is_rolled_back(command.generation):
        raise Refused("stale-generation", f"generation {command.generation} was rolled back")
    new = replace(command.checkpoint, committed_at=context.at)
    known = next(
        (checkpoint for checkpoint in job.checkpoints if checkpoint.step == new.step), None
    )
    if known is not None and known.status is CheckpointStatus.COMMITTED:
        if known.manifest_sha256 == new.manifest_sha256:
            return Change(state, job_id=job.job_id)
        raise Refused("conflict", f"step {new.step} is committed already, with other bytes")
    _check_not_passed(job, new)
    _check_references(job, new)
    others = [checkpoint for checkpoint in job.checkpoints if checkpoint.step != new.step]
    grown = replace(
        job, checkpoints=tuple(sorted([*others, new], key=lambda checkpoint: checkpoint.step))
    )
    checkpoints, dropped = _bounded(state, grown)
    event = new_event(
        context, "checkpoint", job_id=job.job_id, step=new.step, size_bytes=new.size_bytes
    )
    change = _back_to_running(
        state,
        job,
        context,
        f"checkpoint of step {new.step} committed",
        event,
        checkpoints=checkpoints,
        committed_step=new.step,
        committed_generation=new.generation,
        removed=_still_removed(job, [new]),
        saved_request=max(job.saved_request, min(new.save_request, job.save_request)),
    )
    limit = f"more than {MAX_CHECKPOINTS} checkpoints"
    return replace(change, events=(*change.events, *_retired(context, job, dropped, limit)))


def _check_not_passed(job: Job, new: Checkpoint) -> None:
    passed = job.commit_floor(new.generation)
    if new.step < passed:
        raise Refused(
            "conflict", f"step {new.step} is behind step {passed}, which was committed before it"
        )


def _check_references(job: Job, new: Checkpoint) -> None:
    """Raise Refused if a delta checkpoint refers to a checkpoint that is no longer committed."""
    whole = {
        checkpoint.directory
        for checkpoint in job.checkpoints
        if checkpoint.status is CheckpointStatus.COMMITTED
    }
    for directory in new.refers_to:
        if directory not in whole:
            raise Refused(
                "conflict", f"step {new.step} refers to {directory}, which is not kept any more"
            )


def _bounded(state: ClusterState, job: Job) -> tuple[tuple[Checkpoint, ...], list[Checkpoint]]:
    """Split a job's checkpoints into those retained and the oldest ones evicted over the limit."""
    remaining, dropped = job.checkpoints, []
    while len(remaining) > MAX_CHECKPOINTS:
        protected_steps = set(indispensable(state, replace(job, checkpoints=remaining)))
        if state.level >= Feature.BEST_CHECKPOINTS:
            protected_steps.update(best_steps(remaining, job.spec.checkpointing)[:1])
        needed = referred(remaining)
        oldest = next(
            (o for o in remaining if o.step not in protected_steps and o.directory not in needed),
            None,
        )
        if oldest is None:
            raise Refused("conflict", f"job '{job.job_id}' cannot keep another checkpoint")
        dropped.append(oldest)
        remaining = tuple(checkpoint for checkpoint in remaining if checkpoint is not oldest)
    return remaining, dropped


def _generation_of(state: ClusterState, command: c.CommitCheckpoint) -> int:
    """Return the generation to validate a checkpoint commit against.

    This is the generation that wrote the shards, or the next one if it resumed at or past their step. Survivors do not
    wait for the commit of a checkpoint that was complete when their generation failed, and may have failed as well by
    the time it arrives. The next generation also counts if it was a planned change that failed, because it started with
    all earlier progress.
    """
    job = find_job(state, command.job_id)
    now = job.generation
    if now is None or now.number != command.generation + 1:
        return command.generation
    if now.planned:
        has_continued = job.status is S.RECOVERING
    else:
        has_continued = now.resume_step >= command.checkpoint.step
    return now.number if has_continued else command.generation


def _abandon_checkpoint(
    state: ClusterState, context: Context, command: c.AbandonCheckpoint
) -> Change:
    job = current_job(
        state, command.job_id, command.generation, *ASSIGNED, S.RECOVERING, outgoing=True
    )
    event = new_event(
        context, "checkpoint_abandoned", job_id=job.job_id, step=command.step, reason=command.reason
    )
    reason = f"checkpoint of step {command.step} abandoned: {command.reason}"
    return _back_to_running(state, job, context, reason, event)


def _back_to_running(
    state: ClusterState, job: Job, context: Context, reason: str, event: Event, **changes: Any
) -> Change:
    if job.status is not S.CHECKPOINTING:
        return Change(updated(state, job, context, **changes), (event,), job.job_id)
    change = with_status(state, job, context, S.RUNNING, reason, **changes)
    return replace(change, events=(event, *change.events))


def _mark_checkpoint_corrupt(
    state: ClusterState, context: Context, command: c.MarkCheckpointCorrupt
) -> Change:
    job = find_job(state, command.job_id)
    marked = tuple(
        replace(checkpoint, status=CheckpointStatus.CORRUPT, reason=command.reason)
        if checkpoint.step == command.step and checkpoint.manifest_sha256 == command.manifest_sha256
        else checkpoint
        for checkpoint in job.checkpoints
    )
    initial = job.initial
    if initial is not None and initial.manifest_sha256 == command.manifest_sha256:
        initial = replace(initial, status=CheckpointStatus.CORRUPT, reason=command.reason)
    if marked == job.checkpoints and initial == job.initial:
        raise Refused("not-found", f"job '{job.job_id}' has no such checkpoint")
    event = new_event(
        context, "checkpoint_corrupt", job_id=job.job_id, step=command.step, reason=command.reason
    )
    changed = updated(state, job, context, checkpoints=marked, initial=initial)
    return Change(changed, (event,), job.job_id)


# --- the end of a checkpoint -------------------------------------------------------------------------------------


def _retire_checkpoints(
    state: ClusterState, context: Context, command: c.RetireCheckpoints
) -> Change:
    job = find_job(state, command.job_id)
    newest = job.newest_checkpoint()
    protected_steps = {*indispensable(state, job), *([newest.step] if newest else ())}
    gone = deletable_checkpoints(job.checkpoints, set(command.steps) - protected_steps)
    if not gone:
        return Change(state, job_id=job.job_id)
    remaining = tuple(checkpoint for checkpoint in job.checkpoints if checkpoint not in gone)
    events = _retired(context, job, gone, command.reason)
    # For a restored job, unlisted directories are not garbage, so record the removal explicitly.
    retired = [checkpoint.directory for checkpoint in gone if job.restored]
    removed = (*job.removed, *retired)[-MAX_CHECKPOINTS:]
    changed = updated(state, job, context, checkpoints=remaining, removed=removed)
    return Change(changed, events, job.job_id)


def _remove_checkpoint(
    state: ClusterState, context: Context, command: c.RemoveCheckpoint
) -> Change:
    job = find_job(state, command.job_id)
    candidate = next(
        (candidate for candidate in job.checkpoints if candidate.step == command.step), None
    )
    if candidate is None:
        raise Refused("not-found", f"Job '{job.job_id}' has no checkpoint of step {command.step}.")
    why = indispensable(state, job).get(candidate.step)
    if why is None:
        user = next((o.step for o in job.checkpoints if candidate.directory in o.refers_to), None)
        why = None if user is None else f"the one of step {user} refers to its files"
    if why is not None:
        raise Refused(
            "conflict", f"The checkpoint of step {candidate.step} cannot be removed: {why}."
        )
    changed = updated(
        state,
        job,
        context,
        checkpoints=tuple(other for other in job.checkpoints if other is not candidate),
        removed=(*job.removed, candidate.directory)[-MAX_CHECKPOINTS:],
    )
    return Change(changed, _retired(context, job, [candidate], "removed by request"), job.job_id)


def _still_removed(job: Job, listed: Iterable[Checkpoint]) -> tuple[str, ...]:
    """Return the job's removed directories, except those that hold a ``listed`` checkpoint again."""
    names = {checkpoint.directory for checkpoint in listed}
    return tuple(directory for directory in job.removed if directory not in names)


def _retired(
    context: Context, job: Job, gone: Iterable[Checkpoint], reason: str
) -> tuple[Event, ...]:
    return tuple(
        new_event(
            context, "checkpoint_retired", job_id=job.job_id, step=checkpoint.step, reason=reason
        )
        for checkpoint in gone
    )


# --- import ------------------------------------------------------------------------------------------------------


def _import_checkpoints(
    state: ClusterState, context: Context, command: c.ImportCheckpoints
) -> Change:
    """Create or extend the record of an imported job. Known checkpoints are left unchanged."""
    project = find_project(state, command.spec.project)
    job = state.jobs.get(command.job_id)
    if job is not None and job.project != project.name:
        raise Refused(
            "conflict", f"The id '{command.job_id}' is taken; nothing is imported over it."
        )
    if job is None:
        evicted = state.known_job(command.job_id)
        state = _without_leftover(state, command.job_id)
        imported = Job(
            job_id=command.job_id,
            run_id=command.run_id,
            spec=command.spec,
            status=S.COMPLETED,
            reason="imported from a checkpoint store",
            created_at=context.at,
            changed_at=context.at,
            submit_index=context.index,
            change_index=context.index,
            finished_at=context.at,
            imported=True,
        )
        if evicted and (evicted.run_id, evicted.project) == (imported.run_id, imported.project):
            imported = _with_result_of(imported, evicted)
        change = with_new_job(state, context, imported)
        state, events, job = change.state, change.events, imported
    else:
        events = ()
    if not job.imported or job.run_id != command.run_id:
        raise Refused(
            "conflict",
            f"Job '{job.job_id}' is known to this cluster as run {job.run_id}; nothing is imported over it.",
        )
    known = {checkpoint.step: checkpoint for checkpoint in job.checkpoints}
    for checkpoint in command.checkpoints:
        if (
            known.setdefault(checkpoint.step, checkpoint).manifest_sha256
            != checkpoint.manifest_sha256
        ):
            raise Refused(
                "conflict", f"step {checkpoint.step} of job '{job.job_id}' has other bytes"
            )
    if len(known) > MAX_CHECKPOINTS:
        raise Refused("too-many-requests", f"a job keeps at most {MAX_CHECKPOINTS} checkpoints")
    added = [checkpoint for checkpoint in known.values() if checkpoint not in job.checkpoints]
    check_storage(state, project, sum(checkpoint.size_bytes for checkpoint in added), "The import")
    checkpoints = tuple(known[step] for step in sorted(known))
    removed = _still_removed(job, added)
    checkpoint_events = tuple(
        new_event(
            context,
            "checkpoint",
            job_id=job.job_id,
            step=checkpoint.step,
            size_bytes=checkpoint.size_bytes,
        )
        for checkpoint in added
    )
    changed = updated(state, job, context, checkpoints=checkpoints, removed=removed)
    changed, forgotten = make_room(changed, context)
    return Change(changed, (*forgotten, *events, *checkpoint_events), job.job_id)


def _with_result_of(imported: Job, evicted: Job) -> Job:
    """Copy an evicted job's spec and result to its imported record, so that an import loses neither."""
    saving = replace(evicted.spec.checkpointing, store=imported.spec.checkpointing.store)
    return replace(
        imported,
        spec=replace(evicted.spec, checkpointing=saving, code=None),
        status=evicted.status,
        stopped=evicted.stopped,
        result=evicted.result,
        relabelled=evicted.relabelled,
        datasets=evicted.datasets,
    )


def _without_leftover(state: ClusterState, job_id: str) -> ClusterState:
    """Drop a job's leftover record, because its files are about to belong to the imported job."""
    leftover = state.leftovers.get(job_id)
    if leftover is None:
        return state
    if is_being_deleted(state, leftover):
        raise Refused(
            "conflict",
            f"Files of job '{job_id}' are being deleted; import again when 'distroml checkpoint leftovers' no longer says so.",
        )
    return without_leftovers(state, [job_id])


HANDLERS: Final[Handlers] = {
    c.BeginCheckpoint: _begin_checkpoint,
    c.CommitCheckpoint: _commit_checkpoint,
    c.AbandonCheckpoint: _abandon_checkpoint,
    c.MarkCheckpointCorrupt: _mark_checkpoint_corrupt,
    c.RequestCheckpoint: _request_checkpoint,
    c.RetireCheckpoints: _retire_checkpoints,
    c.RemoveCheckpoint: _remove_checkpoint,
    c.ImportCheckpoints: _import_checkpoints,
}
