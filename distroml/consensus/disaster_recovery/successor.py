"""Derives the initial state of a cluster that is rebuilt from a backup or a survivor's log.

The lost cluster ran past that state for an unknown time. The data it left in stores, databases, trackers and on
returning nodes is named by log index, generation and incarnation, so these counters jump beyond any value it could have
reached. The jump grows with the elapsed time, so it also skips the values used by an earlier restore of the same
backup. All functions are pure.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from distroml.consensus.handlers.leftovers import with_leftovers_of
from distroml.consensus.handlers.worker_groups import next_generation
from distroml.consensus.machine import apply_entry
from distroml.consensus.state import ClusterState, ProposerRecord
from distroml.model import (
    ASSIGNED,
    GONE,
    Cause,
    Checkpoint,
    FailureKind,
    Job,
    JobStatus,
    NodeStatus,
    Release,
    levels,
)
from distroml.model import commands as c
from distroml.model.backups import Refounding, ScriptSave
from distroml.model.commands.pausing import PauseJob
from distroml.model.worker_groups import WorkerGroup

LEAP: Final = 1000
"""The minimum jump of generations and incarnations.

One is added per elapsed second, since no job or node restarts that often.
"""
ENTRIES_PER_LEAP: Final = 100_000
"""The log indexes skipped per unit of the jump; more than a log can append in a second."""
MAX_AGE_S: Final = 10**9
"""The cap on a state's age, so that generations fit 31 bits even if a clock is wrong."""
MAX_REFOUNDINGS: Final = 16


def leap_after(age_s: float) -> int:
    """Return how far to advance the generations and incarnations of a state of this age."""
    return LEAP + int(min(max(age_s, 0.0), MAX_AGE_S))


def successor(
    state: ClusterState,
    *,
    request: str,
    reason: str,
    at: float,
    as_of: float,
    checkpoints: Mapping[str, tuple[Checkpoint, ...]],
    saves: Mapping[str, ScriptSave] | None = None,
    later_jobs: Sequence[Job] = (),
) -> ClusterState:
    """Return the initial state of a cluster that is rebuilt from ``state``.

    All nodes are marked lost. Jobs that had ranks recover without using up ``max_restarts``.

    Args:
        request: see ``Refounding``.
        reason: a human-readable clause for status messages.
        as_of: when the lost cluster had ``state``.
        checkpoints: the current checkpoints of each job that saved or rolled back after ``state``.
        saves: the files that each script saved after ``state``, by job.
        later_jobs: jobs submitted after ``state`` whose files in shared stores become leftovers.
    """
    leap = leap_after(at - as_of)
    state = replace(state, index=state.index + leap * ENTRIES_PER_LEAP)
    commands = _endings(state, reason, at)
    if restore := state.unconfirmed_restore:
        preparing = _preparations(state)
        commands += [PauseJob(job_id=job_id) for job_id in preparing]
        paused = tuple(dict.fromkeys((*restore.paused, *preparing)))
        state = replace(state, unconfirmed_restore=replace(restore, paused=paused))
    for command in commands:
        state = apply_entry(state, state.index + 1, c.Entry("", 0, 0, 0, at, command)).state
    state = _with_later_jobs(state, later_jobs, at)
    index = state.index + 1
    active = {}
    for job in state.active_jobs():
        saved = _with_checkpoints(job, checkpoints.get(job.job_id))
        if saves and job.job_id in saves:
            saved = _with_save(saved, saves[job.job_id], index, at)
        active[job.job_id] = _fenced(_with_time_left(saved, at - as_of), leap, index)
    return replace(
        state,
        index=index,
        jobs=state.jobs | active,
        nodes={
            name: replace(node, incarnation=node.incarnation + leap, workers_since=0)
            for name, node in state.nodes.items()
        },
        proposers={
            name: ProposerRecord(record.incarnation + leap)
            for name, record in state.proposers.items()
        },
        worker_groups={
            project: {
                name: _started_over(group, leap, reason, at) for name, group in groups.items()
            }
            for project, groups in state.worker_groups.items()
        },
        files_read_at=0.0,
        refoundings=(*state.refoundings, Refounding(request=request, at=at, index=index))[
            -MAX_REFOUNDINGS:
        ],
    )


def _endings(state: ClusterState, reason: str, at: float) -> list[c.AnyCommand]:
    """Return the commands that raise the level, mark all nodes lost and fail active generations."""
    cause = Cause(kind=FailureKind.NODE_LEFT, error=reason)
    return [
        c.RaiseLevel(level=levels.NEWEST),  # the new cluster's only node supports it
        *(
            c.SetNodeStatus(
                name=name, incarnation=node.incarnation, status=NodeStatus.LOST, reason=reason
            )
            for name, node in state.nodes.items()
            if node.status not in GONE
        ),
        *(
            c.FailGeneration(
                job_id=job.job_id,
                generation=job.generation_number,
                cause=cause,
                observed_at=at,
                highest_step=job.steps_in(job.origin()),
                reason=f"generation {job.generation_number}: {reason}",
                backoff_s=0.0,
            )
            for job in state.active_jobs()
            if job.status in ASSIGNED - {JobStatus.STOPPING}  # the coordinator ends those
        ),
    ]


def _preparations(state: ClusterState) -> list[str]:
    return [
        job.job_id
        for job in state.active_jobs()
        if (task := state.dataset_tasks.get(job.job_id))
        and task.order.kind == "prepare"
        and not job.pause_requested
    ]


def _with_later_jobs(state: ClusterState, jobs: Sequence[Job], at: float) -> ClusterState:
    """Record jobs as leftovers that own their whole directories, without evicting other leftovers."""
    state, _ = with_leftovers_of(state, jobs, at, evicted=False, needed=state.leftovers)
    whole = {
        job.job_id: replace(leftover, directories=(job.job_id,))
        for job in jobs
        if (leftover := state.leftovers.get(job.job_id))
    }
    return replace(state, leftovers=state.leftovers | whole)


def _with_save(job: Job, save: ScriptSave, index: int, at: float) -> Job:
    """Attach a save that a script made after the restored state.

    If the job had not started in that state, it waits in the queue as it would after a pause.
    """
    job = replace(job, folder=replace(save.folder, index=index))
    if job.generation is not None:
        return job
    release = Release(generation=save.generation.number, index=index, step=0, ran_s=0.0)
    return replace(
        job, generation=save.generation, arithmetic=save.arithmetic, release=release, started_at=at
    )


def _with_checkpoints(job: Job, checkpoints: tuple[Checkpoint, ...] | None) -> Job:
    if not checkpoints:  # empty if the lost cluster rolled the job back to its start
        return job if checkpoints is None else replace(job, checkpoints=())
    newest = checkpoints[-1]
    return replace(
        job,
        checkpoints=checkpoints,
        committed_step=newest.step,
        committed_generation=newest.generation if job.generation else 0,
    )


def _with_time_left(job: Job, age_s: float) -> Job:
    """Shift a job's start time so that the outage does not count against its time limit."""
    if job.spec.time_limit_s is None or job.admitted_at is None:
        return job
    admitted_at = job.admitted_at + max(age_s, 0.0)
    if job.release is None:
        return replace(job, started_at=admitted_at)
    return replace(job, release=replace(job.release, resumed_at=admitted_at))


def _started_over(group: WorkerGroup, leap: int, reason: str, at: float) -> WorkerGroup:
    """Reset a worker group so that all its workers must register again.

    The workers may still be alive and several rounds ahead.
    """
    return replace(
        next_generation(group, reason),
        generation=group.generation + leap,
        open_round=None,
        saving=None,
        changed_at=at,  # otherwise the outage would count as idle time and expire the group
    )


def _fenced(job: Job, leap: int, index: int) -> Job:
    """Advance a job's generation, or change its run id, to fence off the lost cluster's workers."""
    if job.generation is None:
        # The lost cluster may have started the job, with unknown generation numbers, so use a new run id.
        digits = hashlib.sha256(f"{job.run_id} {index}".encode()).hexdigest()
        return replace(job, run_id=f"run-{digits[:16]}", change_index=index)
    return replace(
        job,
        generation=replace(job.generation, number=job.generation.number + leap),
        outgoing=None,
        unstored=(),
        release=job.release and replace(job.release, generation=job.release.generation + leap),
        restored=True,
        change_index=index,
    )
