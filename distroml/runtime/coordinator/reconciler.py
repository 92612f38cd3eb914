"""The reconciler, which compares desired and observed state and decides what the leader does next.

``reconcile`` is pure. The coordinator calls it once per turn and executes the decisions in order, proposing commands
and performing effects. It is level-triggered: a lost decision is made again in the next turn, and one that took effect
is not, because the state reflects it. Each decision names its generation, and the state machine rejects it if a newer
one has been formed.

``_HANDLERS`` has one function per job status. The details are in these modules:

- ``scheduling.node_survey``: which nodes are gone, and which can take work
- ``scheduling.scheduler``: which jobs start next
- ``lifecycle.forming``: the next generation
- ``lifecycle.failure_cause`` and ``lifecycle.failing``: why a generation failed, and what follows
- ``lifecycle.preemption`` and ``lifecycle.pausing``: which jobs release their slots, and when
- ``lifecycle.completion``: how a run finishes
- ``checkpoints.progress``: which checkpoints are complete
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from msgspec.structs import replace

from distroml.common.text.quantities import first_of
from distroml.consensus.state import ClusterState
from distroml.model import ASSIGNED, WAITING, Job, JobStatus
from distroml.model.commands import (
    FailGeneration,
    FinishRun,
    FormGeneration,
    MarkFirstStep,
    MarkRunning,
    MarkStepped,
    RetireCheckpoints,
)
from distroml.model.commands.pausing import ReleaseSlots
from distroml.model.reports import WorkerOutcome
from distroml.runtime.coordinator.checkpoints.carrying import drop_superseded
from distroml.runtime.coordinator.checkpoints.progress import (
    Progress,
    checkpoint_decisions,
    left_behind,
    progress,
    write_decisions,
)
from distroml.runtime.coordinator.checkpoints.retention import describe_policy, surplus
from distroml.runtime.coordinator.checkpoints.storage_quota import requeue_if_full
from distroml.runtime.coordinator.checkpoints.store_waits import note_final_shard, start_delay
from distroml.runtime.coordinator.decisions import (
    Decision,
    RunView,
    Turn,
    WriteManifest,
    at_work,
    running,
)
from distroml.runtime.coordinator.health.hosts import readmissions
from distroml.runtime.coordinator.health.recording import recorded_first, reported, unrecorded
from distroml.runtime.coordinator.health.silence import is_worth_waiting
from distroml.runtime.coordinator.health.warnings import warnings_on
from distroml.runtime.coordinator.lifecycle.completion import (
    conclude,
    have_diverged,
    outcomes_of,
    stopped_by_failure,
)
from distroml.runtime.coordinator.lifecycle.failing import (
    end_if_out_of_restarts,
    evidence_of,
    fail_generation,
    fail_if_all_wait,
    fail_when_known,
    hanging,
    is_beyond_start,
    late_start,
    lost_at_the_end,
    suspect_gpus,
    unasked_stop,
    verdict_on,
)
from distroml.runtime.coordinator.lifecycle.failure_cause import Evidence
from distroml.runtime.coordinator.lifecycle.forming import (
    on_recovering,
    on_waiting,
    request_of,
    start_planned_change,
    undo,
)
from distroml.runtime.coordinator.lifecycle.pausing import release_at_once, release_when_saved
from distroml.runtime.coordinator.lifecycle.planned import room
from distroml.runtime.coordinator.lifecycle.planned.migration import (
    ask_to_vacate,
    end_when_room_is_made,
    end_when_vacated,
    has_no_successor,
)
from distroml.runtime.coordinator.lifecycle.planned.resizing import changes
from distroml.runtime.coordinator.lifecycle.preemption import claim, preempt
from distroml.runtime.coordinator.lifecycle.scripts import record_restart
from distroml.runtime.coordinator.lifecycle.storing import (
    end_unstored,
    missing_checkpoint,
    on_ending,
)
from distroml.runtime.coordinator.lifecycle.time_limit import (
    end_overdue,
    is_still_finishing,
    reach_limit,
)
from distroml.runtime.coordinator.monitoring.facts import (
    Facts,
    Now,
    ReconcilerSettings,
    sighting_of,
)
from distroml.runtime.coordinator.monitoring.gpu_errors import settlement
from distroml.runtime.coordinator.scheduling.backfill import tenures_of
from distroml.runtime.coordinator.scheduling.fair_share import tenants_of
from distroml.runtime.coordinator.scheduling.node_survey import Survey, survey
from distroml.runtime.coordinator.scheduling.pending_reason import Obstacle, WaitKind
from distroml.runtime.coordinator.scheduling.placement import MAX_NAMED_NODES
from distroml.runtime.coordinator.scheduling.scheduler import Schedule, line_order, schedule

__all__ = [
    "Decision",
    "Facts",
    "Now",
    "ReconcilerSettings",
    "WriteManifest",
    "reconcile",
    "schedule_of",
]

STARTS_TIMES_HOSTS: Final = 16_000
"""The limit on the product of the jobs started in one reconciler pass and the number of hosts.

Each placement scans all hosts, and a long turn would let the followers elect another leader.
"""
FEWEST_STARTS: Final = 8
_DEFAULTS = ReconcilerSettings()


def reconcile(
    state: ClusterState,
    facts: Facts,
    now: Now,
    settings: ReconcilerSettings = _DEFAULTS,
    seen: Survey | None = None,
) -> list[Decision]:
    """Return all decisions of one reconciler pass: for nodes by name, then for jobs in submission order.

    At most one decision per job changes its status or generation, apart from those that begin or end a checkpoint.

    Args:
        seen: the result of ``survey`` for the same arguments, if the caller has already computed it.
    """
    turn = _turn(state, facts, now, settings, seen)
    decisions = [
        Decision(action=change, reason=f"node {change.name}: {change.reason}")
        for change in turn.survey.changes()
    ]
    if turn.survey.marked:
        decisions += readmissions(turn)
    preempting = {} if turn.schedule.is_partial else claim(turn) | preempt(turn)
    anomalies = reported(facts)
    for job in turn.active:
        if job.incidents and (settled := settlement(job, state.nodes, now.wall_s)):
            decisions.append(Decision(action=settled, reason=settled.reason))
        decisions += warnings_on(turn, job)
        preempts = preempting.get(job.job_id, [])
        if anomalies and (news := unrecorded(job, anomalies)):
            others = partial(_on_job, state, turn, job, preempts)
            decisions += recorded_first(turn, job, news, others)
        else:
            decisions += _on_job(state, turn, job, preempts)
    return decisions


def _on_job(state: ClusterState, turn: Turn, job: Job, preempts: list[Decision]) -> list[Decision]:
    if job.job_id in turn.facts.skipped:
        return preempts
    if job.ending is not None and job.status in ASSIGNED:
        return on_ending(turn, job, job.ending)
    decisions = (
        end_unstored(turn, job)
        or end_overdue(turn, job)
        or release_at_once(turn, job)
        or _HANDLERS[job.status](turn, job)
    )
    # Add no other decisions between the end of a generation and the start of the next.
    if any(isinstance(decision.action, FailGeneration | FormGeneration) for decision in decisions):
        return decisions
    if any(isinstance(decision.action, FinishRun | ReleaseSlots) for decision in decisions):
        is_over = any(isinstance(decision.action, FinishRun) for decision in decisions)
        return decisions + _retire(state, job, is_over=is_over)
    later = reach_limit(turn, job) or preempts or requeue_if_full(turn, job)
    return decisions + _retire(state, job) + later


def _retire(state: ClusterState, job: Job, *, is_over: bool = False) -> list[Decision]:
    retired = surplus(state, job, is_over=is_over)
    if not retired:
        return []
    policy = describe_policy(job.spec.checkpointing)
    command = RetireCheckpoints(
        job_id=job.job_id, steps=tuple(checkpoint.step for checkpoint in retired), reason=policy
    )
    steps = ", ".join(str(checkpoint.step) for checkpoint in retired)
    return [Decision(action=command, reason=f"checkpoints of steps {steps} are retired: {policy}")]


def schedule_of(
    state: ClusterState,
    facts: Facts,
    now: Now,
    settings: ReconcilerSettings = _DEFAULTS,
    seen: Survey | None = None,
) -> Schedule:
    """Return which QUEUED and RECOVERING jobs can start now, and why the others wait."""
    return _turn(state, facts, now, settings, seen).schedule


def _turn(
    state: ClusterState, facts: Facts, now: Now, settings: ReconcilerSettings, seen: Survey | None
) -> Turn:
    seen = seen or survey(state, facts, now, settings)
    active = tuple(job for job in state.active_jobs() if not job.awaits)
    waiting = [job for job in active if job.status in WAITING]
    nominated = {job.preempted.waiter for job in active if job.preempted}
    requests = [
        request_of(
            job,
            facts,
            now,
            settings,
            seen,
            nominated=(job.job_id, job.generation_number) in nominated,
        )
        for job in waiting
    ]
    for index, job in enumerate(waiting):
        may_wait = job.unstored or job.spec.continues
        if may_wait and (delay := start_delay(job, state.jobs, seen, now, settings)):
            requests[index] = replace(requests[index], held=delay)
    if seen.unheard:
        missing = first_of(seen.unheard, MAX_NAMED_NODES)
        reason = f"waiting for the first report of node{'s'[: len(seen.unheard) != 1]} {missing}"
        job_ids = [request.job_id for request in sorted(requests, key=line_order)]
        plan = Schedule(
            placements={},
            waiting=dict.fromkeys(job_ids, reason),
            obstacles=dict.fromkeys(job_ids, Obstacle(WaitKind.NODES)),
        )
    else:
        may_pass = any(request.backfill_s < math.inf for request in requests)
        plan = schedule(
            requests,
            seen.hosts,
            tenants_of(state, active, facts.full),
            returning_slots=seen.returning_slots,
            unfit=seen.without_slots,
            tenures=tenures_of(active, facts, now) if may_pass else (),
            most_starts=max(FEWEST_STARTS, STARTS_TIMES_HOSTS / max(1, len(seen.hosts))),
        )
    turn = Turn(
        active=active,
        facts=facts,
        now=now,
        settings=settings,
        survey=seen,
        schedule=plan,
        level=state.level,
        nodes=state.nodes,
    )
    return replace(turn, changes={} if seen.unheard or plan.is_partial else changes(turn))


def _nobody_changed_over(run: RunView) -> bool:
    """Return whether a planned change is pending and no existing rank has switched generations yet."""
    return run.job.outgoing is not None and set(run.ranks) <= set(run.generation.joining)


def _only_joining(evidence: list[Evidence]) -> bool:
    return all(sign.joins for sign in evidence)


# --- a generation at work --------------------------------------------------------------------------------------


def _on_starting(turn: Turn, job: Job) -> list[Decision]:
    run = running(job, turn.facts)
    evidence = evidence_of(turn, run)
    if evidence and is_worth_waiting(turn, job, evidence):
        return []
    if evidence:
        failing = fail_when_known(turn, run, evidence)
        return failing + _still_written(turn, run, progress(turn, run), failing)
    blamed = hanging(turn, run) or late_start(turn, run)
    if blamed is not None:
        return fail_generation(turn, run, blamed, [])
    return _mark_running(run)


def _on_running(turn: Turn, job: Job) -> list[Decision]:
    """Return the decisions for a RUNNING or CHECKPOINTING job."""
    run = running(job, turn.facts)
    # First, since the generation may end in this turn.
    return _mark_first_step(run) + _while_running(turn, job, run)


def _mark_first_step(run: RunView) -> list[Decision]:
    if not run.generation.awaits_step:
        return []
    times = [at for fact in run.ranks.values() if (at := fact.marks.stepped_at) is not None]
    if not times:
        return []
    number = run.generation.number
    command = MarkFirstStep(job_id=run.job.job_id, generation=number, stepped_at=min(times))
    return [Decision(action=command, reason=f"generation {number}: its script completed a step")]


def _while_running(turn: Turn, job: Job, run: RunView) -> list[Decision]:
    work = at_work(job, turn.facts)
    checkpoints = progress(turn, work)
    leaves = run.generation.vacated or has_no_successor(turn, run)
    may_move = leaves or job.outgoing is not None or job.job_id in turn.changes
    evidence = evidence_of(turn, run, may_move=may_move)
    if room.is_made(evidence):
        return end_when_room_is_made(turn, run, evidence)
    evidence = [sign for sign in evidence if not room.is_answer(sign)]
    if evidence and is_worth_waiting(turn, job, evidence):
        evidence = []
    if evidence and _only_joining(evidence) and _nobody_changed_over(run):
        why = f"worker {evidence[0].rank} {evidence[0].description}"
        return suspect_gpus(run, evidence) + undo(turn, run, why)
    failing = fail_when_known(turn, run, evidence) if evidence else []
    if failing:
        return failing + _still_written(turn, work, checkpoints, failing)
    for done in (run, work):
        outcomes = outcomes_of(done)
        if outcomes is not None:
            ending = _ended(turn, run, done, outcomes)
            if ending:
                return ending
    ongoing = _supervise(turn, run, work, checkpoints)
    if any(isinstance(decision.action, FailGeneration | FinishRun) for decision in ongoing):
        return ongoing
    saving = checkpoint_decisions(turn, work, checkpoints) + note_final_shard(turn, work)
    # During a planned change, the outgoing generation's checkpoint decisions must come before the
    # next one is marked.
    return saving + ongoing if job.outgoing else ongoing + saving


def _still_written(
    turn: Turn, work: RunView, at: Progress, failing: list[Decision]
) -> list[Decision]:
    """Return manifest writes for a failing generation's complete checkpoints, if the run will recover."""
    recovers = bool(failing) and isinstance(failing[-1].action, FailGeneration)
    return write_decisions(turn, work, at.complete) if recovers else []


def _ended(
    turn: Turn, run: RunView, done: RunView, outcomes: dict[int, WorkerOutcome]
) -> list[Decision]:
    """Return the decisions once all ranks of ``done`` have finished; none while a commit is pending."""
    checkpoints = progress(turn, done)
    stopped = any(outcome.stopped and not outcome.ended_early for outcome in outcomes.values())
    leaves = stopped and not run.job.should_stop  # to resume elsewhere, or later
    if leaves and not done.generation.vacated:
        return fail_generation(turn, run, unasked_stop(turn, run), [])
    if leaves and not have_diverged(outcomes):
        end = release_when_saved if run.job.should_release_slots else end_when_vacated
        return end(turn, done, outcomes, checkpoints)
    if ending := conclude(turn, done, outcomes, checkpoints):
        return [ending]
    lost = lost_at_the_end(turn, done, outcomes, checkpoints) or missing_checkpoint(
        turn, done, outcomes, checkpoints
    )
    return fail_generation(turn, run, lost, []) if lost else []


def _supervise(turn: Turn, run: RunView, work: RunView, at: Progress) -> list[Decision]:
    """Check a healthy generation for hangs, and start or complete planned changes."""
    job = run.job
    blamed = hanging(turn, work)
    if blamed is None and job.outgoing is not None:
        blamed = late_start(turn, run)
        if blamed is not None and _nobody_changed_over(run):
            return undo(turn, run, blamed.reason)
        if not _nobody_changed_over(run):
            blamed = blamed or hanging(turn, run)
    if blamed is not None:
        return fail_generation(turn, run, blamed, [])
    if failing := fail_if_all_wait(turn, run):
        return failing
    if run.generation.running_at is None:
        return _take_over(turn, run, work)
    if _steps_are_due(run):
        return _mark_stepped(run)
    if recording := record_restart(turn, run) or drop_superseded(turn, run):
        return recording
    settled = job.status is JobStatus.RUNNING and not at.open and not job.should_stop
    return ask_to_vacate(turn, run) or (start_planned_change(turn, run) if settled else [])


def _on_stopping(turn: Turn, job: Job) -> list[Decision]:
    run, work = running(job, turn.facts), at_work(job, turn.facts)
    checkpoints = progress(turn, work)
    for done in (run, work):
        outcomes = outcomes_of(done)
        if outcomes is not None:
            checkpoints = progress(turn, done)
            ending = conclude(turn, done, outcomes, checkpoints)
            return [ending] if ending else checkpoint_decisions(turn, done, checkpoints)
    waited_s = turn.now.monotonic_s - sighting_of(job, turn.facts).since_s
    if waited_s >= turn.settings.stop_deadline_s and not is_still_finishing(turn, job):
        why = f" ({job.unstored[0].problem})" if job.unstored and job.spec.saves else ""
        return [stopped_by_failure(run, f"its workers did not stop within {waited_s:.0f} s{why}")]
    evidence = evidence_of(turn, run, may_move=True)  # a node with a notice lets its ranks finish
    evidence = [e for e in evidence if not e.joins or not _nobody_changed_over(run)]
    verdict = verdict_on(turn, run, evidence) if evidence else hanging(turn, work)
    if verdict is not None and not checkpoints.complete:
        why = f"generation {run.generation.number}: {verdict.reason}"
        return [stopped_by_failure(run, why, verdict)]
    starting = _mark_running(run) if run.generation.running_at is None else []
    saving = checkpoint_decisions(turn, work, checkpoints) + note_final_shard(turn, work)
    return saving + starting if job.outgoing else starting + saving  # as in ``_on_running``


def _take_over(turn: Turn, run: RunView, work: RunView) -> list[Decision]:
    """Mark the newest generation as running once all ranks train and earlier checkpoints are settled."""
    marking = _mark_running(run)
    if not marking or run.job.outgoing is None:
        return marking
    settled = left_behind(turn, work, run.generation.number)
    return [] if settled is None else [*settled, *marking]


def _mark_running(run: RunView) -> list[Decision]:
    if len(run.ranks) < len(run.generation.members):
        return []
    if not all(is_beyond_start(fact) for fact in run.ranks.values()):
        return []
    totals = [f.total_steps for f in run.ranks.values() if f.total_steps is not None]
    marks = [fact.marks for _, fact in sorted(run.ranks.items())]
    command = MarkRunning(
        job_id=run.job.job_id,
        generation=run.generation.number,
        total_steps=totals[0] if totals else run.job.spec.steps or 0,
        left_at=_last(mark.left_at for mark in marks),
        met_at=_last(mark.met_at for mark in marks),
        restored_at=_last(mark.restored_at for mark in marks),
        resume_step=next((m.resume_step for m in marks if m.resume_step is not None), None),
        source=next((m.source for m in marks if m.source), ""),
    )
    reason = f"generation {run.generation.number}: all {len(run.ranks)} ranks train"
    return [Decision(action=command, reason=reason)]


def _last(marks: Iterable[float | None]) -> float | None:
    return max((mark for mark in marks if mark is not None), default=None)


def _steps_are_due(run: RunView) -> bool:
    """Return whether a recovery can be recorded as complete, because every rank has finished a step."""
    last = run.job.incidents[-1] if run.job.incidents else None
    return (
        last is not None
        and last.next_generation == run.generation.number
        and last.first_step_at is None
        and len(run.ranks) == len(run.generation.members)
        and all(fact.marks.stepped_at is not None for fact in run.ranks.values())
    )


def _mark_stepped(run: RunView) -> list[Decision]:
    command = MarkStepped(
        job_id=run.job.job_id,
        generation=run.generation.number,
        stepped_at=_last(fact.marks.stepped_at for fact in run.ranks.values()) or 0.0,
        resume_step=_resumed_at(run) if run.job.spec.script is not None else None,
    )
    reason = f"generation {run.generation.number}: all {len(run.ranks)} ranks completed a step"
    return [Decision(action=command, reason=reason)]


def _resumed_at(run: RunView) -> int | None:
    """Return the step that a script resumed from, inferred from its first step."""
    known = [fact.marks.resume_step for fact in run.ranks.values()]
    return min((step for step in known if step is not None), default=None)


def _on_recovering(turn: Turn, job: Job) -> list[Decision]:
    return end_if_out_of_restarts(running(job, turn.facts)) or on_recovering(turn, job)


def _on_idle(turn: Turn, job: Job) -> list[Decision]:
    """Return no decisions for a paused or finished job; agents stop leftover workers themselves."""
    return []


_HANDLERS: Final[dict[JobStatus, Callable[[Turn, Job], list[Decision]]]] = {
    JobStatus.QUEUED: on_waiting,
    JobStatus.STARTING: _on_starting,
    JobStatus.RUNNING: _on_running,
    JobStatus.CHECKPOINTING: _on_running,
    JobStatus.RECOVERING: _on_recovering,
    JobStatus.PAUSED: _on_idle,
    JobStatus.STOPPING: _on_stopping,
    JobStatus.COMPLETED: _on_idle,
    JobStatus.FAILED: _on_idle,
    JobStatus.CANCELLED: _on_idle,
}
