"""Release of a paused or preempted run's slots.

Pure; used by ``reconciler``. The state machine marks its generation as vacated, so the ranks save a checkpoint
at a step boundary and end, as when they leave a node (``migration``). A failure meanwhile is recovered from as
usual, and the next generation saves what the survivors have. A run that has nothing to save is released at once.
"""

from __future__ import annotations

from collections.abc import Mapping

from distroml.common.text.shortening import shortened
from distroml.model import Job, JobStatus
from distroml.model.commands.pausing import ReleaseSlots
from distroml.model.reports import WorkerOutcome
from distroml.runtime.coordinator.checkpoints.carrying import holds_snapshot
from distroml.runtime.coordinator.checkpoints.progress import Progress, progress
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn, running
from distroml.runtime.coordinator.lifecycle.completion import (
    final_checkpoint_problem,
    kept_text,
)
from distroml.runtime.coordinator.lifecycle.failing import is_beyond_start
from distroml.runtime.coordinator.lifecycle.failure_cause import MAX_REASON_BYTES
from distroml.runtime.coordinator.lifecycle.forming import has_unsaved_steps
from distroml.runtime.coordinator.monitoring.facts import run_duration_s, sighting_of


def release_when_saved(
    turn: Turn, run: RunView, outcomes: Mapping[int, WorkerOutcome], at: Progress
) -> list[Decision]:
    """Release the slots of a run whose ranks have exited, once its checkpoint is committed or failed."""
    job, outcome = run.job, outcomes[min(outcomes)]
    if job.spec.script is not None:
        return _release(turn, job, outcome.step, kept_text(job))
    problem = final_checkpoint_problem(turn, run, outcome, at)
    if problem is None:
        return []
    if problem:
        return _release_unsaved(turn, job, f"step {outcome.step} is not saved because {problem}")
    return _release(turn, job, outcome.step, f"step {outcome.step} is saved")


def release_at_once(turn: Turn, job: Job) -> list[Decision]:
    """Release the slots of a paused or preempted run that has nothing to save, or gets no slots to save it."""
    if not job.should_release_slots or turn.survey.unheard:
        return []
    run = running(job, turn.facts)
    if job.status is JobStatus.STARTING and job.generation_number == job.admitted_generation:
        has_trained = any(map(is_beyond_start, run.ranks.values()))
        return [] if has_trained else _release_unsaved(turn, job)
    if job.status is not JobStatus.RECOVERING:
        return []
    is_unsaved = has_unsaved_steps(turn, job) or holds_snapshot(turn, run)
    if not is_unsaved and not progress(turn, run).complete:
        return _release_unsaved(turn, job)
    waited_s = turn.now.monotonic_s - sighting_of(job, turn.facts).since_s
    if (
        job.job_id in turn.schedule.placements
        or waited_s < job.backoff_s + turn.settings.limit_wait_s
    ):
        return []
    return _release_unsaved(
        turn, job, "it was recovering from a failure and got no slots to save its state"
    )


def _release_unsaved(turn: Turn, job: Job, problem: str = "") -> list[Decision]:
    step = max(job.highest_step, job.release.step if job.release else 0)
    kept = (
        f"{shortened(problem, MAX_REASON_BYTES)}; {kept_text(job)}" if problem else kept_text(job)
    )
    return _release(turn, job, step if job.spec.script else job.steps_in(job.origin()), kept)


def _release(turn: Turn, job: Job, step: int, kept: str) -> list[Decision]:
    ran_s = round(run_duration_s(job, turn.facts, turn.now), 3)
    command = ReleaseSlots(
        job_id=job.job_id, generation=job.generation_number, step=step, ran_s=ran_s, kept=kept
    )
    return [Decision(action=command, reason=kept)]
