"""Completion of a run, once all ranks have an outcome and the final checkpoint is settled.

Pure; used by ``reconciler``.
"""

from __future__ import annotations

from collections.abc import Mapping

from distroml.common.text.shortening import shortened
from distroml.model import Cause, CheckpointStatus, FailureKind, Job, JobStatus, Result
from distroml.model.commands import FinishRun
from distroml.model.jobs.evidence.clues import MAX_NAMED_RANKS
from distroml.model.jobs.evidence.rank_lists import named
from distroml.model.jobs.evidence.series import checked_of
from distroml.model.layout.kept_state import state_for
from distroml.model.levels import Feature
from distroml.model.reports import WorkerOutcome, comparisons_of, first_not_finite
from distroml.runtime.coordinator.checkpoints.progress import Progress
from distroml.runtime.coordinator.checkpoints.store_waits import is_retried
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn
from distroml.runtime.coordinator.lifecycle.failure_cause import (
    MAX_REASON_BYTES,
    Blame,
    ranks_text,
)
from distroml.runtime.coordinator.lifecycle.numerics import remarks_on
from distroml.runtime.coordinator.lifecycle.scripts import (
    appended_again,
    completed_text,
    record_restart,
)
from distroml.runtime.coordinator.monitoring.facts import run_duration_s, sighting_of

SCRIPT_KEEPS = "what its script had saved is kept"
DIGEST_CHARS = 12
"""The number of characters of a digest that are shown in messages."""


def outcomes_of(run: RunView) -> dict[int, WorkerOutcome] | None:
    """Return every rank's outcome, or None if any rank has none yet."""
    outcomes = {
        member.rank: fact.outcome
        for member in run.generation.members
        if (fact := run.ranks.get(member.rank)) is not None and fact.outcome is not None
    }
    return outcomes if len(outcomes) == len(run.generation.members) else None


def have_diverged(outcomes: Mapping[int, WorkerOutcome]) -> bool:
    """Return whether the ranks finished with different state digests."""
    return len({outcome.state_digest for outcome in outcomes.values()}) > 1


def finish(
    run: RunView,
    status: JobStatus,
    reason: str,
    result: Result | None = None,
    because: Blame | None = None,
) -> Decision:
    """Return the decision that finishes a run; with ``because``, it also records an incident."""
    # The reason may describe two failures, the first and the last.
    reason = shortened(reason, 2 * MAX_REASON_BYTES) + remarks_on(run, result)
    command = FinishRun(
        job_id=run.job.job_id,
        generation=run.job.generation_number,
        status=status,
        reason=reason,
        result=result,
        cause=because.cause if because else None,
        collateral=named(because.collateral, MAX_NAMED_RANKS) if because else (),
        culprits=because.culprits if because else (),
        observed_at=because.observed_at if because else 0.0,
        highest_step=run.highest_step,
        appended=appended_again(run),
    )
    return Decision(action=command, reason=reason, failure_text=because.reason if because else "")


def conclude(
    turn: Turn, run: RunView, outcomes: dict[int, WorkerOutcome], at: Progress
) -> Decision | None:
    """Decide the final status of a run whose ranks all finished; None while it awaits a checkpoint.

    ``at`` holds the run's uncommitted checkpoints. If a script's last restart is not recorded yet, the decision records
    it instead, and the run finishes in the next reconciler pass.
    """
    if recording := record_restart(turn, run, ends=True):
        return recording[0]
    if have_diverged(outcomes):
        verdict = _diverged(turn, run, outcomes)
        reason = f"generation {run.generation.number}: {verdict.reason}"
        return finish(run, JobStatus.FAILED, reason, because=verdict)
    first = outcomes[min(outcomes)]
    saves = run.job.spec.saves
    problem = final_checkpoint_problem(turn, run, first, at) if saves else ""
    if problem is None:
        return None
    if problem and needs_final_checkpoint(turn, run):
        # With time left, ``missing_checkpoint`` has the last steps computed again.
        return unsaved_at_limit(run, first.step, problem) if run.job.limited else None
    result = Result(
        state_digest=first.state_digest,
        sample_digest=first.sample_digest,
        step=first.step,
        epoch=first.epoch,
        metrics=first.metrics,
        checkpoint_step=_newest_step(run.job),
        duration_s=round(run_duration_s(run.job, turn.facts, turn.now), 3),
        platforms=first.platforms,
        not_finite_step=first_not_finite(outcomes.values()),
        skipped_steps=first.skipped_steps,
        checked=checked_of(*comparisons_of(run.ranks.values()))
        if turn.level >= Feature.FINDINGS
        else None,
    )
    was_stopped = any(outcome.stopped and not outcome.ended_early for outcome in outcomes.values())
    if was_stopped or (problem and run.job.stop_requested):
        return _ended_as_asked(run, first, result, _left_text(run.job, problem))
    if run.job.spec.script is not None:
        return finish(run, JobStatus.COMPLETED, completed_text(run.job.spec, outcomes), result)
    who = f"{len(outcomes)} workers" if len(outcomes) > 1 else "its worker"
    same = " with the same state" if len(outcomes) > 1 else ""
    reason = first.ended_early or f"{who} finished at step {first.step}{same}"
    if problem:
        reason += f"; no final checkpoint because {problem}"
    return finish(run, JobStatus.COMPLETED, reason, result)


def unsaved_at_limit(run: RunView, step: int, why: str) -> Decision:
    """Return the decision that fails a run which reached its time limit and could not save its state."""
    job = run.job
    reason = (
        f"the time limit of {job.spec.time_limit_s} s was reached at {place_text(step, job)}, and its state could not be "
        f"saved because {why}; {kept_text(job)}"
    )
    return finish(run, JobStatus.FAILED, reason)


def needs_final_checkpoint(turn: Turn, run: RunView) -> bool:
    """Return whether the run must commit its final checkpoint before it can finish as COMPLETED."""
    return (
        run.job.spec.saves and not run.job.stop_requested and turn.level >= Feature.STORED_RESULTS
    )


def _ended_as_asked(run: RunView, outcome: WorkerOutcome, result: Result, left: str) -> Decision:
    """Finish a run that stopped early, on request or at its time limit; ``left`` describes what is saved."""
    where = place_text(outcome.step, run.job)
    if not run.job.stop_requested:
        reason = f"the time limit of {run.job.spec.time_limit_s} s was reached at {where}; {left}"
        # A run that trained nothing has not succeeded; but a script's steps may be invisible to us.
        status = JobStatus.COMPLETED if outcome.step or run.job.spec.script else JobStatus.FAILED
        return finish(run, status, reason, result)
    return finish(run, JobStatus.CANCELLED, f"stopped on request at {where}; {left}", result)


def place_text(step: int, job: Job) -> str:
    """Format a position such as ``step 12 of 100``, omitting the total if it is unknown."""
    return f"step {step} of {job.total_steps}" if job.total_steps else f"step {step}"


def kept_text(job: Job) -> str:
    """Describe what an ending run can be resumed from."""
    if job.spec.script is not None:
        parts = state_for(job).parts
        return f"its state of step {parts[0].step} is stored, and {SCRIPT_KEEPS}" if parts else SCRIPT_KEEPS  # fmt: skip
    newest = job.newest_checkpoint()
    return f"its checkpoint of step {newest.step} is kept" if newest else "it has no checkpoint"


def stopped_by_failure(run: RunView, why: str, because: Blame | None = None) -> Decision:
    """Return the decision that cancels a run which failed while it was stopping."""
    where = place_text(max(run.highest_step, run.job.highest_step), run.job)
    reason = f"stopped on request at {where}; {_left_text(run.job, why)}"
    return finish(run, JobStatus.CANCELLED, reason, because=because)


def final_checkpoint_problem(
    turn: Turn, run: RunView, outcome: WorkerOutcome, at: Progress
) -> str | None:
    """Return why the final checkpoint is missing, "" if it is committed, or None while pending."""
    step = outcome.checkpoint_step
    if step is None:
        return next(reversed(at.dead.values()), "the workers wrote none")
    if any(c.step == step and c.status is CheckpointStatus.COMMITTED for c in run.job.checkpoints):
        return ""
    is_last = not outcome.stopped or outcome.ended_early or run.job.limited
    if is_last and needs_final_checkpoint(turn, run) and is_retried(turn, run, step, at):
        return None  # ``end_unstored`` limits this wait
    if step in at.dead:
        return at.dead[step]
    finished_s = sighting_of(run.job, turn.facts).finished_since_s
    waited_s = turn.facts.observed_s - (turn.facts.observed_s if finished_s is None else finished_s)
    if waited_s >= _timeout_s(turn, run, step, at):
        why = f": {run.job.unstored[0].problem}" if run.job.unstored else ""
        return f"it was not committed within {waited_s:.0f} s{why}"
    return None


def _timeout_s(turn: Turn, run: RunView, step: int, at: Progress) -> float:
    if any(checkpoint.step == step for checkpoint in at.complete):
        return turn.settings.final_commit_wait_s
    copying = [
        member
        for member in run.generation.members
        if (fact := run.ranks.get(member.rank)) is not None and step in fact.copying
    ]
    if any(turn.survey.gone(member, may_move=True) is None for member in copying):
        return turn.settings.checkpoint_deadline_s
    return turn.settings.final_checkpoint_wait_s


def _left_text(job: Job, problem: str) -> str:
    if job.spec.script is not None:
        return f"{problem}; {kept_text(job)}" if problem else kept_text(job)
    if not job.spec.checkpointing.enabled:
        return f"{problem}; checkpoints are off" if problem else "checkpoints are off"
    return f"no final checkpoint because {problem}; {kept_text(job)}" if problem else kept_text(job)


def _newest_step(job: Job) -> int | None:
    newest = job.newest_checkpoint()
    return newest.step if newest else None


def _diverged(turn: Turn, run: RunView, outcomes: dict[int, WorkerOutcome]) -> Blame:
    by_digest: dict[str, list[int]] = {}
    for rank in sorted(outcomes):
        by_digest.setdefault(outcomes[rank].state_digest, []).append(rank)
    parts = [
        f"{ranks_text(ranks)} ended with {digest[:DIGEST_CHARS]}"
        for digest, ranks in by_digest.items()
    ]
    reason = shortened(f"the final states differ: {'; '.join(parts)}", MAX_REASON_BYTES)
    return Blame(
        cause=Cause(kind=FailureKind.DIVERGED, error=reason),
        collateral=(),
        observed_at=turn.now.wall_s,
        reason=reason,
        echoes_only=False,
    )
