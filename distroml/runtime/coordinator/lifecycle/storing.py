"""Decisions for runs that have finished their work but whose results are not stored yet. Pure.

Such a run waits while a node is still trying to store the results. If they are lost, the run recomputes them from its
last save.
"""

from __future__ import annotations

from collections.abc import Mapping

from distroml.model import ASSIGNED, FailureKind, Job, JobStatus
from distroml.model.commands import FinishRun
from distroml.model.jobs.job import Ending
from distroml.model.jobs.saved import STORE_WAIT_S, Unstored, UnstoredKind
from distroml.model.reports import WorkerOutcome
from distroml.runtime.coordinator.checkpoints.progress import Progress
from distroml.runtime.coordinator.checkpoints.store_waits import is_given_up
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn, running
from distroml.runtime.coordinator.lifecycle.completion import (
    final_checkpoint_problem,
    finish,
    kept_text,
    needs_final_checkpoint,
)
from distroml.runtime.coordinator.lifecycle.failing import fail_generation, verdict_against
from distroml.runtime.coordinator.lifecycle.failure_cause import Blame
from distroml.runtime.coordinator.monitoring.facts import sighting_of

_LIMIT = f"{STORE_WAIT_S / 3600:g} hours"


def on_ending(turn: Turn, job: Job, ending: Ending) -> list[Decision]:
    """Finish a job whose script has exited once its files are stored, or handle their loss or timeout.

    The job has no workers left, so hang detection, pausing and its time limit do not apply.
    """
    run = running(job, turn.facts)
    awaited = [note for note in job.unstored if not note.kind.is_limit]
    if not awaited:
        return [_end(job, ending, JobStatus.COMPLETED, ending.reason)]
    if job.stop_requested:
        reason = "stopped on request after its script had ended"
        return [_end(job, ending, JobStatus.CANCELLED, reason)]
    for note in awaited:
        if verdict := _loss(turn, run, note):
            return fail_generation(turn, run, verdict, [])
    is_blocked = any(note.kind is UnstoredKind.BLOCKED for note in awaited)
    if is_blocked or _is_overdue(turn, job, ending.at):
        reason = "its script succeeded, but its files could not be stored in time"
        return [_end(job, ending, JobStatus.FAILED, reason)]
    return []


def _end(job: Job, ending: Ending, status: JobStatus, reason: str) -> Decision:
    command = FinishRun(
        job_id=job.job_id,
        generation=job.generation_number,
        status=status,
        reason=reason,
        result=ending.result,
    )
    return Decision(action=command, reason=reason)


def _is_overdue(turn: Turn, job: Job, since: float) -> bool:
    """Return whether ``STORE_WAIT_S`` has passed on both the wall and the monotonic clock.

    Both are checked because the wall clock may have been adjusted.
    """
    seen_s = turn.now.monotonic_s - sighting_of(job, turn.facts).generation_since_s
    return min(seen_s, turn.now.wall_s - since) >= STORE_WAIT_S


def _loss(turn: Turn, run: RunView, unstored: Unstored) -> Blame | None:
    """Return a failure verdict if unstored files or their node are lost; None while they may yet be stored."""
    members = run.generation.members
    ranks = [member for member in members if member.node == unstored.node] or members
    if unstored.kind is UnstoredKind.LOST:
        return verdict_against(turn, run, FailureKind.ERROR, unstored.text, ranks)
    if not is_given_up(unstored.node, turn.survey, turn.now, turn.settings):
        return None
    reason = f"node {unstored.node} was lost before it had stored the script's final files"
    return verdict_against(turn, run, FailureKind.NODE_LOST, reason, ranks)


def end_unstored(turn: Turn, job: Job) -> list[Decision]:
    """Fail an adapter job whose final checkpoint could not be stored within ``STORE_WAIT_S``."""
    if not job.unstored or job.spec.script is not None or job.status not in ASSIGNED:
        return []
    note = job.unstored[0]
    if not _is_overdue(turn, job, note.since):
        return []
    reason = f"its final checkpoint could not be stored for {_LIMIT}: {note.problem.rstrip('.')}; {kept_text(job)}"
    return [finish(running(job, turn.facts), JobStatus.FAILED, reason)]


def missing_checkpoint(
    turn: Turn, run: RunView, outcomes: Mapping[int, WorkerOutcome], at: Progress
) -> Blame | None:
    """Return the verdict on ranks that have ended without the final checkpoint that their job needs."""
    if not needs_final_checkpoint(turn, run):
        return None
    if not (problem := final_checkpoint_problem(turn, run, outcomes[min(outcomes)], at)):
        return None
    reason = f"no final checkpoint because {problem}"
    return verdict_against(turn, run, FailureKind.ERROR, reason, run.generation.members)
