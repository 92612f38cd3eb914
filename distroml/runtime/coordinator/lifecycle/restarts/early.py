"""The end of a hang in which all ranks wait, long before the script's timeout. Pure.

That a wait will never end is a guess. So it is acted on only if a restart repeats little work, and has not been tried in
vain. It ends a run only if the ranks are proven to be in different collectives.
"""

from __future__ import annotations

from distroml.model import Cause, FailureKind, JobStatus
from distroml.model.jobs.evidence.causes import CauseCode, Moment, Refusal
from distroml.model.layout.protection import Loss, protection_of
from distroml.model.layout.script_plan import Restore
from distroml.model.levels import Feature
from distroml.runtime.coordinator.decisions import Failed, RunView, Turn
from distroml.runtime.coordinator.lifecycle.failure_cause import Blame, all_ranks
from distroml.runtime.coordinator.lifecycle.restarts.exchanges import since_progress
from distroml.runtime.coordinator.lifecycle.restarts.refusals import refusal_of
from distroml.runtime.coordinator.monitoring.facts import Facts, Now
from distroml.runtime.coordinator.monitoring.hangs import pauses
from distroml.runtime.coordinator.monitoring.hangs.deadlines import (
    NOBODY,
    HangSettings,
    limit_text,
    standstill_text,
)


def is_look_due(run: RunView, facts: Facts, now: Now, settings: HangSettings) -> bool:
    """Return whether the leader should take the stacks of a job's ranks, to see if all of them wait."""
    pause = facts.pauses.get(run.job.job_id)
    if pause is None or not pauses.is_look_due(pause, run.ranks, now.monotonic_s, settings):
        return False
    return _may_act(run, pause, facts, now, settings)


def endless_wait(turn: Turn, run: RunView) -> Blame | None:
    """Return the verdict on ranks that have all waited beyond their limit, or None. It carries their stacks."""
    pause, settings = turn.facts.pauses.get(run.job.job_id), turn.settings.hang
    if pause is None or pause.sight is None or not pause.waited_s:
        return None
    limit_s, holdup = pauses.limit_s(pause, run.ranks, settings), pause.sight.stacks.holdup
    is_fresh = turn.now.monotonic_s - pause.sight.at_s < settings.floor_s
    if limit_s is None or pause.waited_s < limit_s or not is_fresh or holdup is None:
        return None
    if turn.level < Feature.CAUSE_CODES or not _may_act(run, pause, turn.facts, turn.now, settings):
        return None
    still_s = turn.now.monotonic_s - pause.since_s
    reason = f"{NOBODY}: {standstill_text(still_s)}, and all ranks waited; {limit_text(None)}"
    awaited = set(holdup.ranks)
    hosts = {member.node for member in run.generation.members if member.rank in awaited}
    return Blame(
        cause=Cause(
            kind=FailureKind.HANG,
            node=hosts.pop() if len(hosts) == 1 else None,
            error=reason,
            stacks=pause.sight.stacks,
            code=CauseCode.STANDSTILL,
            moment=Moment(still_s=still_s),
        ),
        collateral=tuple(all_ranks(run.generation, None)),
        observed_at=turn.now.wall_s - still_s,
        reason=reason,
        echoes_only=False,
    )


def is_worth_acting(failed: Failed) -> bool:
    """Return whether to act on ``endless_wait``. If it has come again at the same step, it may belong to the script."""
    if refusal := refusal_of(failed):
        return refusal is Refusal.MISMATCH
    has_hung = any(past.cause.kind is FailureKind.HANG for past in since_progress(failed))
    return bool(failed.cause.exchanged) or not has_hung


def _may_act(
    run: RunView, pause: pauses.Pause, facts: Facts, now: Now, settings: HangSettings
) -> bool:
    job, size = run.job, len(run.generation.members)
    is_training = job.status is JobStatus.RUNNING and job.outgoing is None and not job.should_stop
    at_work = sum(bool(fact.program_pid) and not fact.outcome for fact in run.ranks.values())
    if job.spec.hang_limit_s is not None or not is_training or size < 2 or at_work < size:
        return False
    until_s = now.monotonic_s if pause.waiting_since_s is None else pause.waiting_since_s
    stepped_at = now.wall_s - (now.monotonic_s - pause.since_s)
    return _repeated_s(run, facts, stepped_at) + until_s - pause.since_s <= settings.ceiling_s


def _repeated_s(run: RunView, facts: Facts, stepped_at: float) -> float:
    """Return how much work a restart would repeat, up to the last step at the Unix time ``stepped_at``."""
    job, ranks = run.job, list(run.ranks.values())
    protection = protection_of(job, ranks)
    scripts = [fact.script for fact in ranks if fact.script]
    if protection and protection.plan and protection.plan.restore is not Restore.RESTART:
        step_s = max((fact.timing.step_s for fact in ranks if fact.timing), default=0.0)
        return step_s * max(script.copy_every_n_steps for script in scripts)
    # A generation that has begun with a state from memory may have to go back beyond its start.
    is_from_memory = job.spec.in_place or any(script.has_loop for script in scripts)
    kept_at = [(is_from_memory and job.admitted_at) or run.generation.formed_at]
    if protection and protection.loses is not Loss.EVERYTHING:
        kept_at += (
            save.modified_ns / 1e9 + facts.nodes[member.node].behind_s
            for member in run.generation.members
            if (script := run.ranks[member.rank].script)
            and (save := script.save or script.other_save)
        )
    return stepped_at - max(kept_at)
