"""Handling of a failed generation: what caused it, and whether the run restarts.

Pure; used by ``reconciler``. ``failure_cause`` determines what happened, and ``restarts.refusals`` whether a restart
follows. This module gathers their inputs, and builds the commands.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from distroml.common.text.quantities import first_of
from distroml.common.text.shortening import shortened
from distroml.model import (
    BLAMELESS,
    Cause,
    Checkpoint,
    CheckpointStatus,
    Culprit,
    FailureKind,
    Job,
    JobStatus,
    Member,
    NodeStatus,
)
from distroml.model.commands import FailGeneration, MarkCheckpointCorrupt
from distroml.model.commands.gpu_health import Finding, ReportGpu
from distroml.model.jobs.evidence import rank_lists
from distroml.model.jobs.evidence.causes import STANDSTILLS, CauseCode, Moment, Refusal
from distroml.model.jobs.evidence.clues import MAX_NAMED_RANKS
from distroml.model.jobs.evidence.sentences import GIVEN_UP, REFUSES
from distroml.model.jobs.incidents import SuspectedGpu
from distroml.model.levels import Feature
from distroml.model.nodes.gpus import GpuState
from distroml.model.nodes.node import find_gpu
from distroml.model.reports import CHECKPOINT_ERRORS, WorkerFact, WorkerOutcome, WorkerPhase
from distroml.runtime.coordinator.checkpoints.progress import Progress
from distroml.runtime.coordinator.decisions import Decision, Failed, RunView, Turn, at_work
from distroml.runtime.coordinator.health.repeats import with_origins
from distroml.runtime.coordinator.lifecycle import scripts
from distroml.runtime.coordinator.lifecycle.completion import finish
from distroml.runtime.coordinator.lifecycle.failure_cause import (
    MAX_CULPRITS,
    MAX_ERROR_BYTES,
    MAX_REASON_BYTES,
    Blame,
    Evidence,
    all_ranks,
    blame,
    gather,
    gpu_of,
    is_interruption,
    ranks_text,
    without_blame,
)
from distroml.runtime.coordinator.lifecycle.fatal_errors import (
    fatal_reason,
    may_be_host_specific,
    untried,
)
from distroml.runtime.coordinator.lifecycle.restarts.early import endless_wait, is_worth_acting
from distroml.runtime.coordinator.lifecycle.restarts.exchanges import exchangeable, with_exchange
from distroml.runtime.coordinator.lifecycle.restarts.moments import with_moment
from distroml.runtime.coordinator.lifecycle.restarts.refusals import is_own_error, refusal_of
from distroml.runtime.coordinator.lifecycle.retries import (
    is_last_chance,
    still_ruled_out,
    to_rule_out,
)
from distroml.runtime.coordinator.monitoring.facts import (
    RestartPolicy,
    sighting_of,
    workers_by_rank,
)
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.runtime.coordinator.monitoring.gpu_errors import (
    faulty_hosts,
    host_suspects,
    is_out_of_restarts,
    named,
)
from distroml.runtime.coordinator.monitoring.hangs.deadlines import find_hang, find_idle, find_mute
from distroml.runtime.coordinator.scheduling.eligibility import fits_without

_BEYOND_START = frozenset({WorkerPhase.TRAINING, WorkerPhase.FINISHING, WorkerPhase.FINISHED})
MAX_NAMED_LATE = 4
_ON_THE_WAY = (WorkerPhase.CONNECTING, WorkerPhase.RESTORING)
_OF_A_PROCESS = (FailureKind.ERROR, FailureKind.EXIT, FailureKind.HANG, FailureKind.START_TIMEOUT)
MAX_SUSPECTS = 8
"""The most GPUs that one failure marks suspect; a more widespread error is unlikely to be theirs."""


def evidence_of(turn: Turn, run: RunView, *, may_move: bool = False) -> list[Evidence]:
    """Collect the signs of failure in a generation and in the one that it replaces."""
    evidence = gather(
        run.job,
        run.generation,
        turn.facts,
        turn.survey,
        turn.settings,
        wall_s=turn.now.wall_s,
        may_move=may_move,
    )
    if evidence and _policy_of(turn, run.job) is RestartPolicy.EXTERNAL:
        return scripts.with_echoes(turn, run, evidence)
    return evidence


def verdict_on(turn: Turn, run: RunView, evidence: list[Evidence]) -> Blame | None:
    """Return the root cause, or None while only secondary errors are visible and it may yet appear."""
    outgoing = run.job.outgoing
    verdict = blame(evidence, run.generation, turn.now.wall_s, outgoing)
    if turn.level < Feature.CLUES:
        verdict = replace(verdict, cause=replace(verdict.cause, clues=None))
    failing_s = sighting_of(run.job, turn.facts).failing_since_s
    policy = _policy_of(turn, run.job)
    # A script's own error would fail the run, so first wait in case it was only caused by a killed peer.
    is_final = policy is RestartPolicy.EXTERNAL and is_own_error(verdict.cause)
    if policy is RestartPolicy.EXTERNAL and scripts.awaited_news(turn, run, evidence):
        return None
    if _awaits_late_cause(turn, run, evidence):
        return None
    if (verdict.echoes_only or is_final) and failing_s is not None:
        suspect = turn.survey.suspects(run.generation.members)
        # During a planned change, ranks are briefly between two generations, which is not a
        # failure.
        longer = suspect or outgoing is not None
        wait_s = turn.settings.suspect_echo_wait_s if longer else turn.settings.echo_wait_s
        if turn.now.monotonic_s - failing_s < wait_s:
            return None
    return verdict


def _awaits_late_cause(turn: Turn, run: RunView, evidence: Sequence[Evidence]) -> bool:
    """Return whether an interruption may still turn out to be the failure of a process, a GPU or a host.

    A rank whose GPU has failed closes its connections at once, but may take seconds to report its error.
    """
    since_s = sighting_of(run.job, turn.facts).failing_since_s
    if since_s is None or not is_interruption(run.job, evidence):
        return False
    finished = sum(fact.outcome is not None for fact in run.ranks.values())
    have_all_left = len(evidence) + finished >= len(run.generation.members)
    wait_s = turn.settings.suspect_echo_wait_s if have_all_left else scripts.EXIT_S
    return turn.now.monotonic_s - since_s < wait_s


def fail_when_known(turn: Turn, run: RunView, evidence: list[Evidence]) -> list[Decision]:
    """Return the decisions that fail a generation, or none while waiting for the root cause to be reported."""
    verdict = verdict_on(turn, run, evidence)
    return fail_generation(turn, run, verdict, evidence) if verdict is not None else []


def fail_generation(
    turn: Turn, run: RunView, verdict: Blame, evidence: Sequence[Evidence]
) -> list[Decision]:
    """Return the decisions for a failed generation: recover, or fail the run.

    The run fails if it has used up its restarts or no restart could help.
    """
    job, number = run.job, run.generation.number
    marks = _mark_corrupt_checkpoint(turn, run, evidence)
    verdict = scripts.explained(turn, run, verdict) if job.spec.script else _checked(run, verdict)
    if verdict.echoes_only and is_interruption(job, evidence):
        verdict = without_blame(verdict, all_ranks(run.generation, job.outgoing))
    policy = _policy_of(turn, job)
    owns_hosts = policy is not RestartPolicy.PROGRESS and not run.generation.gpus
    verdict = (_with_hosts_gpus if owns_hosts else _with_gpus)(turn, run, verdict, evidence)
    verdict = replace(verdict, cause=with_origins(turn, run, verdict.cause, owns_hosts=owns_hosts))
    verdict = with_moment(run, verdict, evidence)
    blameless = verdict.cause.kind in BLAMELESS
    at_once = blameless and (bool(marks) or verdict.cause.kind is not FailureKind.CHECKPOINT_AWAY)
    marks += scripts.record_restart(turn, run, ends=True)
    attempt = scripts.failed_attempt(turn, run, verdict)
    is_excused = job.is_exempt_from_strikes(attempt)
    failure_text, says_so = verdict.reason, verdict.cause.code is CauseCode.IN_PLACE_FAILED
    if is_excused and attempt and attempt.given_up and not says_so:
        verdict = replace(verdict, reason=GIVEN_UP + attempt.given_up)
    reason = shortened(f"generation {number}: {verdict.reason}", MAX_REASON_BYTES)
    highest_step = _steps_at_stake(turn, run)
    has_saved = scripts.has_saved(turn, run)
    saves_count = has_saved and scripts.may_count_saves(turn, job, evidence)
    progressed = saves_count or job.made_progress(highest_step, verdict.observed_at)
    strikes = 0 if progressed else job.strikes
    fatal = None
    if not verdict.echoes_only:
        fatal = fatal_reason(job, verdict.cause, highest_step, has_saved=has_saved)
    if job.spec.script is not None:
        fatal = fatal or scripts.fatal_reason(run, verdict, highest_step)
    cause = verdict.cause
    tries_others = (
        may_be_host_specific(job, cause) if fatal else is_last_chance(job, cause, strikes)
    )
    is_strike = not (blameless or is_excused)
    if policy is not RestartPolicy.PROGRESS:
        fatal, tries_others, at_once = None, False, at_once or policy is RestartPolicy.COUNTED
    ruled_out = to_rule_out(turn, job, cause) if tries_others and is_strike else ()
    failed = Failed(
        policy=policy,
        job=job,
        cause=cause,
        highest_step=highest_step,
        is_strike=is_strike,
        has_progressed=progressed,
        has_survivors=any(fact.marks.has_survived for fact in run.ranks.values()),
        is_hopeless=fatal is not None and not ruled_out and not is_excused,
        exchangeable=exchangeable(turn, run),
    )
    failed = with_exchange(failed)
    if refusal := refusal_of(failed):
        detailed = fatal if fatal and refusal is Refusal.HOPELESS else reason
        why = _final_reason(turn, failed, refusal, verdict.reason, detailed)
        verdict = replace(verdict, cause=replace(cause, refusal=refusal))
        ending = finish(run, JobStatus.FAILED, why, because=verdict)
        return [*marks, replace(ending, failed=failed)]
    command = FailGeneration(
        job_id=job.job_id,
        generation=number,
        cause=failed.cause,
        collateral=rank_lists.named(verdict.collateral, MAX_NAMED_RANKS),
        culprits=verdict.culprits,
        observed_at=verdict.observed_at,
        highest_step=highest_step,
        reason=reason,
        backoff_s=0.0 if at_once or progressed else _backoff_s(turn, job),
        ruled_out=ruled_out or still_ruled_out(job),
        attempt=attempt,
        has_saved=saves_count,
        appended=scripts.appended_again(run),
    )
    decision = Decision(action=command, reason=reason, failed=failed, failure_text=failure_text)
    return [*marks, decision]


def _final_reason(turn: Turn, failed: Failed, refusal: Refusal, failure: str, detailed: str) -> str:
    """Return the reason of a run that fails.

    Args:
        failure: the description of its last failure.
        detailed: the same with the number of its generation, or with why no retry can help.
    """
    job = failed.job
    match refusal:
        case Refusal.USED_UP:
            return f"{failure} (after {job.restarts} of {job.spec.max_restarts} restarts)"
        case Refusal.NO_PROGRESS:
            return _gave_up(job, failed.strikes, detailed)
        case Refusal.HOPELESS if failed.cause.node in job.ruled_out:
            return untried(detailed, turn.settings.other_host_wait_s)
        case Refusal.HOPELESS:
            return detailed
    return REFUSES if failed.cause.code is CauseCode.STATE_REFUSED else failure


def _policy_of(turn: Turn, job: Job) -> RestartPolicy:
    return turn.settings.script_restarts if job.spec.script else RestartPolicy.PROGRESS


def _with_gpus(turn: Turn, run: RunView, verdict: Blame, evidence: Iterable[Evidence]) -> Blame:
    """Add the GPUs that should be probed to a verdict.

    The cause becomes a GPU failure if the first error was a device error or occurred on a quarantined GPU.
    """
    cause = verdict.cause
    failed = sorted(
        (sign for sign in evidence if sign.gpu), key=lambda sign: (sign.rank != cause.rank, sign.at)
    )
    places = [(sign.node, sign.gpu) for sign in failed]
    # An error that a script has only printed is dated at its exit, so a peer's may seem to be the first.
    is_gpu_fault = bool(failed) and (
        failed[0].rank == cause.rank or cause.kind is FailureKind.ERROR
    )
    if not is_gpu_fault and cause.kind in _OF_A_PROCESS and cause.node and cause.rank is not None:
        number = (run.job.training_generation or run.generation).number
        gpu = find_gpu(turn.nodes, cause.node, gpu_of(run.job, cause.rank, number))
        if gpu is not None and gpu.state is GpuState.QUARANTINED:
            places, is_gpu_fault = [(cause.node, gpu.uuid), *places], True
    gpus = tuple(
        SuspectedGpu(node=node, uuid=uuid, index=gpu.device.index)
        for node, uuid in places[:MAX_SUSPECTS]
        if (gpu := find_gpu(turn.nodes, node, uuid))
    )
    if not gpus or not is_gpu_fault or cause.kind not in _OF_A_PROCESS:
        return replace(verdict, cause=replace(cause, gpus=gpus))
    cause = replace(cause, kind=FailureKind.GPU, gpus=gpus)
    return replace(verdict, cause=cause, reason=f"{verdict.reason} (on {named(gpus[0])})")


def _with_hosts_gpus(
    turn: Turn, run: RunView, verdict: Blame, evidence: Iterable[Evidence]
) -> Blame:
    """Add the GPUs that should be probed to the verdict on a script that chooses among its hosts' GPUs itself.

    A host that is known to be faulty has ranks only for lack of a spare, so its further errors count as restarts.
    """
    cause, job = verdict.cause, run.job
    if cause.kind not in _OF_A_PROCESS:
        return verdict
    failed = sorted((sign for sign in evidence if sign.of_device), key=lambda sign: sign.at)
    known = faulty_hosts(job, turn.nodes)
    nodes = [sign.node for sign in failed]
    gpus = host_suspects(run.generation, turn.nodes, nodes, known)
    if gpus:
        node = gpus[0].node
        remark = f"the GPUs of node {node} are checked"
        if not fits_without(job, turn.survey, {node, *known}):
            remark += ", and there is no spare to replace it"
        cause = replace(cause, kind=FailureKind.GPU, gpus=gpus)
    # Beside a lost GPU a new process finds none at all, and may then fail with any error.
    elif node := next((name for name in (*nodes, cause.node) if name and name in known), ""):
        remark = f"{known[node]}, and there was no spare to replace it"
    else:
        return verdict
    return replace(verdict, cause=cause, reason=f"{verdict.reason} ({remark})")


def suspect_gpus(run: RunView, evidence: Iterable[Evidence]) -> list[Decision]:
    """Report GPUs as suspect after device errors that end no generation, such as a joining rank's."""
    reason = "a worker failed with a device error"
    reports = [
        ReportGpu(
            node=sign.node,
            uuid=sign.gpu,
            finding=Finding.SUSPECT,
            reason=reason,
            job_id=run.job.job_id,
        )
        for sign in evidence
        if sign.gpu
    ]
    return [Decision(action=report, reason=reason) for report in reports[:MAX_SUSPECTS]]


def end_if_out_of_restarts(run: RunView) -> list[Decision]:
    """Fail a recovering job that has no restarts left now that its GPU has proved healthy.

    The incident is already recorded.
    """
    if not is_out_of_restarts(run.job):
        return []
    reason = _gave_up(run.job, run.job.spec.max_restarts, run.job.incidents[-1].reason)
    return [finish(run, JobStatus.FAILED, reason)]


def _steps_at_stake(turn: Turn, run: RunView) -> int:
    """Return the step count against which this failure's lost work is measured.

    If a recovery fails before it trains, the previous incident's resume step normally applies instead of the reported
    steps: new processes know only their checkpoint, and survivors may report steps that were already counted as lost.
    """
    reported_step = max(run.highest_step, at_work(run.job, turn.facts).highest_step)
    before = run.job.incidents[-1] if run.job.incidents else None
    if before is None or before.next_generation != run.generation.number:
        return reported_step
    has_stepped = any(fact.marks.stepped_at is not None for fact in run.ranks.values())
    if before.resume_step is None or before.recovered_at is not None or has_stepped:
        return reported_step
    return (
        max(reported_step, before.resume_step)
        if reported_step > before.highest_step
        else before.resume_step
    )


def _gave_up(job: Job, strikes: int, reason: str) -> str:
    first = job.first_strike if strikes else ""
    message = f"gave up after {strikes} restart{'s'[: strikes != 1]} without progress: {reason}"
    return f"{message}; the first time: {first}" if first else message


def _backoff_s(turn: Turn, job: Job) -> float:
    """Return the delay before restarting a run that made no progress; it doubles with each failure."""
    settings = turn.settings
    return min(settings.backoff_limit_s, max(settings.backoff_base_s, job.backoff_s * 2))


def _mark_corrupt_checkpoint(
    turn: Turn, run: RunView, evidence: Iterable[Evidence]
) -> list[Decision]:
    """Mark the checkpoint that a rank failed to load as corrupt, so the next generation uses an older one.

    A checkpoint that is only unreachable is marked after ``checkpoint_wait_s``.
    """
    source = _source(run)
    final, waited_s = {FailureKind.CORRUPT_CHECKPOINT}, _waited_s(turn, run)
    if waited_s >= turn.settings.checkpoint_wait_s:
        final.add(FailureKind.CHECKPOINT_AWAY)
    accuser = next((e for e in evidence if e.kind in final), None)
    if source is None or accuser is None or source.status is CheckpointStatus.CORRUPT:
        return []
    reason = f"rank {accuser.rank} on node {accuser.node} {accuser.description}"
    if accuser.kind is FailureKind.CHECKPOINT_AWAY:
        reason = f"given up after {waited_s:.0f} s: {reason}"
    command = MarkCheckpointCorrupt(
        job_id=run.job.job_id,
        step=source.step,
        manifest_sha256=source.manifest_sha256,
        reason=shortened(reason, MAX_REASON_BYTES),
    )
    return [Decision(action=command, reason=f"checkpoint of step {source.step}: {command.reason}")]


def _waited_s(turn: Turn, run: RunView) -> float:
    """Return how long consecutive generations have been failing on an unreachable checkpoint."""
    since = turn.now.wall_s
    for incident in reversed(run.job.incidents):
        if incident.cause.kind is not FailureKind.CHECKPOINT_AWAY:
            break
        since = incident.decided_at
    return turn.now.wall_s - since


def _checked(run: RunView, verdict: Blame) -> Blame:
    """Reclassify a checkpoint error as an ordinary error if the generation loaded no checkpoint.

    Checkpoint errors do not count as restarts, so a false one would otherwise be retried forever.
    """
    if verdict.cause.kind in CHECKPOINT_ERRORS and _source(run) is None:
        return replace(verdict, cause=replace(verdict.cause, kind=FailureKind.ERROR))
    return verdict


def _source(run: RunView) -> Checkpoint | None:
    """Return the checkpoint that the generation started from, if any."""
    return run.job.source_of(run.generation)


def late_start(turn: Turn, run: RunView) -> Blame | None:
    """Return a start timeout verdict, or None if the generation has started or still has time.

    The ranks that are furthest behind are blamed, since they keep the others waiting.
    """
    sighting = sighting_of(run.job, turn.facts)
    # During a planned change the other ranks keep training, and the status changes with their
    # checkpoints.
    since_s = sighting.generation_since_s if run.job.outgoing else sighting.since_s
    waited_s = turn.now.monotonic_s - sighting.fed_since_s(since_s)
    late = [
        member
        for member in run.generation.members
        if (fact := run.ranks.get(member.rank)) is None or not is_beyond_start(fact)
    ]
    if waited_s < turn.settings.start_deadline_s or not late:
        return None
    is_advancing = turn.now.monotonic_s - sighting.still_since_s < turn.settings.start_deadline_s
    may_install = run.job.spec.script or run.job.spec.has_own_stack
    if may_install and is_advancing and waited_s < turn.settings.script_start_deadline_s:
        return None
    if not run.job.spec.script and is_advancing and any(map(_advances, run.ranks.values())):
        return None
    stages = {m.rank: _startup_stage(run.ranks.get(m.rank)) for m in late}
    where = [
        f"rank {m.rank} on node {m.node} is {run.ranks[m.rank].phase if m.rank in run.ranks else 'unknown'}"
        for m in sorted(late, key=lambda member: stages[member.rank])
    ]
    reason = f"not all workers train after {waited_s:.0f} s: {first_of(where, MAX_NAMED_LATE)}"
    earliest = min(stages.values())
    behind = [m for m in late if stages[m.rank] == earliest]
    return verdict_against(turn, run, FailureKind.START_TIMEOUT, reason, behind)


def _advances(fact: WorkerFact) -> bool:
    """Return whether an adapter's rank has started to initialize, load or transfer state.

    From then on the start deadline limits only the time without progress.
    """
    return fact.phase in (WorkerPhase.CONNECTING, WorkerPhase.RESTORING) and fact.signs_of_life > 0


def _startup_stage(fact: WorkerFact | None) -> int:
    """Return a number that orders starting ranks by how far they have progressed."""
    if fact is None or fact.phase not in _ON_THE_WAY:
        return 0
    return 1 + _ON_THE_WAY.index(fact.phase) + (len(fact.rendezvous) > 0)


def hanging(turn: Turn, run: RunView) -> Blame | None:
    """Return a hang verdict against a rank that keeps the others waiting, or None."""
    speaking = turn.survey.views
    seen = {
        member.rank: run.ranks[member.rank]
        for member in run.generation.members
        if member.rank in run.ranks
        and (view := speaking.get(member.node)) is not None
        and view.health is Health.ALIVE
    }
    sighting = sighting_of(run.job, turn.facts)
    since_s = sighting.fed_since_s(max(sighting.still_since_s, sighting.since_s))
    still_s = turn.now.monotonic_s - since_s
    if len(seen) < len(run.generation.members):
        still_s = 0.0  # silent ranks may be the cause; leave that to the failure detector
    limits = turn.settings.hang
    if run.job.spec.hang_limit_s is not None:
        limits = replace(limits, limit_s=run.job.spec.hang_limit_s)
    elif _policy_of(turn, run.job) is not RestartPolicy.PROGRESS:
        return None  # the script may just be waiting, or be in a debugger
    if run.job.spec.script is not None:
        hang = find_idle(seen, still_s, scripts.hang_limits(run.job, limits))
    else:
        hang = find_hang(seen, still_s, limits)
    if hang is None and run.generation.running_at is not None:
        hang = find_mute(seen, limits)
    if hang is None:
        return None
    culprit = next(m for m in run.generation.members if m.rank == hang.rank)
    reason = f"worker {culprit.rank} on node {culprit.node} {hang.description}"
    reason = hang.description if hang.is_guess else reason
    verdict = verdict_against(turn, run, FailureKind.HANG, reason, [culprit])
    if scripts.holds_state(seen[hang.rank]):
        # A hung script would pass for a survivor, since its background thread responds. Blame every rank that is not
        # waiting.
        others = (m for m in run.generation.members if m is not culprit and m.rank in seen)
        busy = [m for m in others if seen[m.rank].waiting_s <= 0 and hang.code in STANDSTILLS]
        verdict = verdict_against(turn, run, FailureKind.HANG, reason, [culprit, *busy])
    elif hang.only_script:  # its worker kills it and keeps the standby process
        cause = replace(verdict.cause, pid=seen[hang.rank].program_pid)
        verdict = replace(verdict, cause=cause, culprits=())
    gpu = find_gpu(turn.nodes, culprit.node, run.generation.gpu_of_rank(culprit.rank))
    if hang.is_guess and not (gpu and gpu.state is GpuState.QUARANTINED):
        cause = replace(verdict.cause, rank=None, node=None, pid=None)
        ranks = all_ranks(run.generation, run.job.outgoing)
        verdict = replace(verdict, cause=cause, collateral=tuple(ranks))
    moment = Moment(still_s=hang.since_s if hang.code in STANDSTILLS else None)
    cause = replace(verdict.cause, code=hang.code, moment=moment)
    return replace(verdict, cause=cause, observed_at=turn.now.wall_s - hang.since_s)


def fail_if_all_wait(turn: Turn, run: RunView) -> list[Decision]:
    """Return the decisions that end a wait of all ranks early, or none if it is left to the script's timeout."""
    verdict = endless_wait(turn, run)
    decisions = fail_generation(turn, run, verdict, []) if verdict else []
    failed = decisions[-1].failed if decisions else None
    return decisions if failed and is_worth_acting(failed) else []


def lost_at_the_end(
    turn: Turn, run: RunView, outcomes: Mapping[int, WorkerOutcome], at: Progress
) -> Blame | None:
    """Return a verdict for finished ranks whose node was lost before their last shard was replicated.

    The final state must then be recomputed. Return None if no shard was lost or a node may still come back.
    """
    step = outcomes[min(outcomes)].checkpoint_step
    durable = {
        shard.rank
        for checkpoint in at.open
        if checkpoint.step == step
        for shard in checkpoint.shards
    }
    lost = [
        (member, gone)
        for member in run.generation.members
        if member.rank not in durable
        and (gone := turn.survey.gone(member, may_move=True)) is not None
    ]
    if step is None or not lost or any(_may_come_back(turn, member.node) for member, _ in lost):
        return None
    (first, gone), members = lost[0], [member for member, _ in lost]
    saved = ranks_text([member.rank for member in members])
    reason = f"node {first.node} {gone.description} before another node had what {saved} saved of step {step}"
    return verdict_against(turn, run, gone.kind, shortened(reason, MAX_REASON_BYTES), members)


def _may_come_back(turn: Turn, node: str) -> bool:
    view = turn.survey.views.get(node)
    if view is None or view.status is not NodeStatus.LOST:
        return view is not None and bool(view.unfit)  # its agent still has what they saved
    lost_s = turn.now.monotonic_s - view.sighting.status_since_s
    return view.changed or lost_s < turn.settings.final_return_wait_s


def unasked_stop(turn: Turn, run: RunView) -> Blame:
    """Return a verdict for workers that stopped cleanly without a stop request."""
    reason = f"{ranks_text(sorted(run.ranks))} stopped at step {run.highest_step} without a request"
    verdict = verdict_against(turn, run, FailureKind.ERROR, reason, run.generation.members)
    return replace(verdict, cause=replace(verdict.cause, code=CauseCode.OWN_ERROR))


def verdict_against(
    turn: Turn, run: RunView, kind: FailureKind, reason: str, blamed: Iterable[Member]
) -> Blame:
    """Build a verdict against ``blamed`` for a failure that the leader detected, such as a timeout."""
    guilty = list(blamed)
    ranks = {member.rank for member in guilty}
    seen = workers_by_rank(run.job, run.generation, turn.facts)
    return Blame(
        cause=Cause(
            kind=kind,
            rank=guilty[0].rank,
            node=guilty[0].node,
            pid=seen[guilty[0].rank].pid if guilty[0].rank in seen else None,
            error=shortened(reason, MAX_ERROR_BYTES),
            code=CauseCode.OTHER,
        ),
        collateral=tuple(
            rank for rank in all_ranks(run.generation, run.job.outgoing) if rank not in ranks
        ),
        culprits=tuple(
            Culprit(m.node, fact.worker) for m in guilty if (fact := seen.get(m.rank)) is not None
        )[:MAX_CULPRITS],
        observed_at=turn.now.wall_s,
        reason=reason,
        echoes_only=False,
    )


def is_beyond_start(fact: WorkerFact) -> bool:
    """Return whether a worker is training, finishing or finished."""
    return fact.outcome is not None or fact.phase in _BEYOND_START
