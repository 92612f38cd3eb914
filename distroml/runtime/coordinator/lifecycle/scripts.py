"""The rules that differ for script jobs: their failures, restarts and end. Pure."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from msgspec.structs import replace

from distroml.common.text.shortening import shortened
from distroml.consensus import restarts
from distroml.model import BLAMELESS, FailureKind, Job, Member
from distroml.model.commands import MarkStepped
from distroml.model.datasets.task_jobs import is_dataset_job
from distroml.model.jobs.evidence import rank_lists
from distroml.model.jobs.evidence.causes import STANDSTILLS, CauseCode
from distroml.model.jobs.evidence.clues import MAX_NAMED_RANKS, Clues
from distroml.model.jobs.evidence.ends import EndEvidence
from distroml.model.jobs.evidence.sentences import GIVEN_UP, LEFT_EARLY, code_of
from distroml.model.jobs.incidents import Attempt
from distroml.model.layout.script_facts import Recovery
from distroml.model.levels import Feature
from distroml.model.reports import MISCONFIGURED_EXIT, WorkerFact, WorkerOutcome, WorkerPhase
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn
from distroml.runtime.coordinator.lifecycle.failure_cause import (
    MAX_REASON_BYTES,
    Blame,
    Evidence,
    bounded,
    first_failure,
    is_infrastructure,
    ranks_text,
)
from distroml.runtime.coordinator.lifecycle.restarts.moments import has_returned
from distroml.runtime.coordinator.monitoring.facts import (
    FirstSeen,
    has_dropped_out,
    sighting_of,
)
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.runtime.coordinator.monitoring.hangs.deadlines import HangSettings
from distroml.spec import JobSpec

MAX_ATTEMPTS: Final = 3
MAX_STALLED_ATTEMPTS: Final = 2
"""The limit on recovery attempts if the last one stalled, since each stall costs minutes."""
_STALLS: Final = (FailureKind.HANG, FailureKind.START_TIMEOUT)
HANG_LIMIT_FACTOR = 4
OUTAGE_S: Final = 2.0
"""How long a host must have been suspect to explain an error. A busy host is suspect for a moment."""
EXIT_S: Final = 10.0
"""The time that a script may take from its error to its exit."""
HOST_WAIT_S: Final = 660.0
"""The longest wait for a silent host. The longest node timeout ends it sooner."""
WORKER_WAIT_S: Final = 60.0
"""The longest wait for a silent worker on a host that reports."""
CATCH_UP_S: Final = 1.5
"""The time that a host or worker gets after a silence to notice and report what has happened."""
MAX_APPENDED, MAX_PATH_BYTES = 4, 160
"""The most files that an incident names as appended to again, and the size limit of each path."""
MAX_SAVED_RESTARTS: Final = 200
"""The number of restarts after which saves alone no longer count as progress; the script may never load them."""


def holds_state(fact: WorkerFact) -> bool:
    """Return whether a rank's script supports recovery in place and is alive with its state."""
    return fact.marks.holds_state and fact.program_end is None


def explained(turn: Turn, run: RunView, verdict: Blame) -> Blame:
    """If ranks failed only because a host was silent or a peer exited early with success, say so."""
    if verdict.echoes_only and _is_in_outage(turn, run, verdict.observed_at):
        cause = replace(verdict.cause, code=CauseCode.HOST_SILENT)
        return replace(verdict, cause=cause, reason=f"{verdict.reason} (while a host was silent)")
    done = sorted(
        rank
        for rank, fact in run.ranks.items()
        if fact.outcome is not None or fact.phase is WorkerPhase.FINISHING
    )
    stopped = any(fact.stopped_s > 0 for fact in run.ranks.values())
    missed = verdict.echoes_only or (verdict.cause.kind is FailureKind.HANG and not stopped)
    missed &= not all(map(has_returned, run.ranks.values()))
    if not done or not missed or run.generation.vacated or run.job.should_stop:
        return verdict
    node = next(member.node for member in run.generation.members if member.rank == done[0])
    script, clues = run.ranks[done[0]].script, verdict.cause.clues
    cause = replace(
        verdict.cause,
        clues=clues
        and Clues(
            echoes=clues.echoes,
            alike=rank_lists.named(done[1:], MAX_NAMED_RANKS),
            ending=bounded(EndEvidence(raised=script.raised if script else None)),
        ),
        kind=FailureKind.EXIT,
        rank=done[0],
        node=node,
        pid=None,
        exit_code=0,
        signal=None,
        error=LEFT_EARLY,
        code=CauseCode.LEFT_EARLY,
    )
    return replace(
        verdict,
        cause=cause,
        collateral=tuple(sorted(run.ranks.keys() - set(done))),
        reason=f"the script of {ranks_text(done[:8])} {LEFT_EARLY}",
        echoes_only=False,
    )


def fatal_reason(run: RunView, verdict: Blame, highest_step: int) -> str | None:
    """Return why no retry can help, if the script's exit code shows that; otherwise None.

    One early exit is tolerated, because many scripts respond to SIGTERM that way.
    """
    job, cause = run.job, verdict.cause
    before = job.incidents[-1] if job.incidents else None
    stuck = (
        before and code_of(before.cause) is cause.code and highest_step <= before.highest_step + 1
    )
    if cause.exit_code == MISCONFIGURED_EXIT or (cause.code is CauseCode.LEFT_EARLY and stuck):
        return verdict.reason
    return None


def with_echoes(turn: Turn, run: RunView, evidence: list[Evidence]) -> list[Evidence]:
    """Mark the scripts' errors as secondary if a failure from outside or a silent host explains them.

    The peers of a lost rank may fail with any error, and may be reported first.
    """
    is_explained = any(sign.is_external for sign in evidence)
    return [
        replace(sign, echo=True, of_network=True)
        if not sign.is_external and (is_explained or _is_in_outage(turn, run, sign.at))
        else sign
        for sign in evidence
    ]


def _is_in_outage(turn: Turn, run: RunView, at: float) -> bool:
    """Return whether a host of the generation was silent when a script failed at Unix time ``at``."""
    first_s, last_s = sighting_of(run.job, turn.facts).outage_s or (0.0, 0.0)
    failed_s = turn.now.monotonic_s - (turn.now.wall_s - at)
    return last_s - first_s >= OUTAGE_S and last_s >= failed_s - EXIT_S


def awaited_news(turn: Turn, run: RunView, evidence: Sequence[Evidence]) -> str:
    """Return what could still change whether a failure is the script's own; empty if it can be judged."""
    seen, now_s = sighting_of(run.job, turn.facts), turn.now.monotonic_s
    if seen.failing_since_s is None:
        return ""
    waited_s = now_s - seen.failing_since_s
    is_at_exit = all(sign.ending and sign.ending.is_at_exit for sign in evidence)
    if is_at_exit and waited_s < EXIT_S and not all(map(has_returned, run.ranks.values())):
        return "the end of the other ranks"
    if any(sign.is_external for sign in evidence):
        return ""
    views = (turn.survey.views.get(member.node) for member in run.generation.members)
    if any(view and view.health is not Health.ALIVE for view in views) and waited_s < HOST_WAIT_S:
        return "a silent host"
    others = {
        member: fact
        for member in run.generation.members
        if (fact := run.ranks.get(member.rank)) and not (fact.outcome or has_dropped_out(fact))
    }
    if waited_s < WORKER_WAIT_S and others and _is_behind(turn, seen, others, waited_s):
        return "a word from every other rank"
    is_untold = all(sign.of_network for sign in evidence) or first_failure(evidence).is_exiting
    if others and waited_s < EXIT_S and is_untold:
        return "the error of a script that is still exiting"
    return ""


def _is_behind(
    turn: Turn, seen: FirstSeen, ranks: Mapping[Member, WorkerFact], waited_s: float
) -> bool:
    """Return whether any of ``ranks`` may have failed too, although its last report does not show that."""
    silences = (seen.mute_at_s, seen.outage_s[1] if seen.outage_s else None)
    if any(at_s is not None and turn.now.monotonic_s - at_s < CATCH_UP_S for at_s in silences):
        return True
    return any(
        (heard_at := turn.facts.nodes[member.node].heard_at) is not None
        and turn.now.wall_s - heard_at + fact.silent_s > waited_s
        for member, fact in ranks.items()
    )


def has_saved(turn: Turn, run: RunView) -> bool:
    """Return whether a script that reports no steps has saved in this generation, its only sign of progress."""
    if run.job.highest_step > 0 or any(fact.step > 0 for fact in run.ranks.values()):
        return False
    saved_at = (
        fact.script.save.modified_ns / 1e9 + turn.facts.nodes[member.node].behind_s
        for member in run.generation.members
        if (fact := run.ranks.get(member.rank)) and fact.script and fact.script.save
    )
    return any(at > run.generation.formed_at for at in saved_at)


def may_count_saves(turn: Turn, job: Job, evidence: Sequence[Evidence]) -> bool:
    """Return whether saves may reset the count of restarts without progress.

    They do not after a script's own error, since it may write a file and fail at once in every start.
    """
    is_known = turn.level >= Feature.SAVES_AS_PROGRESS
    return is_known and is_infrastructure(evidence) and job.restarts < MAX_SAVED_RESTARTS


def failed_attempt(turn: Turn, run: RunView, verdict: Blame) -> Attempt | None:
    """Return the record of a failed attempt at recovery in place, or None for any other failure.

    After a few failed attempts, all ranks restart. The count is stored in the job's incidents, so it survives the loss
    of workers and leaders. A failed attempt does not show that a restart would fail, so it does not count against
    ``max_restarts``.
    """
    marks = [fact.marks for fact in run.ranks.values()]
    has_stepped = any(mark.stepped_at is not None for mark in marks)
    if turn.level < Feature.IN_PLACE_ATTEMPTS or has_stepped:
        return None
    if not any(mark.has_survived for mark in marks):
        return None
    before, cause = run.job.last_attempt or Attempt(number=0), verdict.cause
    if before.given_up or cause.kind in BLAMELESS:
        return before
    number, error = before.number + 1, cause.error or ""
    if cause.code is CauseCode.IN_PLACE_FAILED:
        why = shortened(error.removeprefix(GIVEN_UP), MAX_REASON_BYTES)
        fact = None if cause.rank is None else run.ranks.get(cause.rank)
        code = fact.program_end.obstacle if fact and fact.program_end else ""
        return Attempt(number=number, given_up=why, obstacle=code)
    limit = MAX_STALLED_ATTEMPTS if cause.kind in _STALLS else MAX_ATTEMPTS
    took_s = turn.now.wall_s - run.generation.formed_at
    had_its_time = took_s > turn.settings.script_start_deadline_s - turn.settings.start_deadline_s
    if number < limit and not (had_its_time and cause.kind is FailureKind.START_TIMEOUT):
        return Attempt(number=number)
    where = _stage(run.ranks.get(cause.rank) if cause.rank is not None else None)
    why = f"attempt {number} to replace a lost rank failed{where}: {verdict.reason}"
    return Attempt(number=number, given_up=shortened(why, MAX_REASON_BYTES))


def _stage(fact: WorkerFact | None) -> str:
    """Describe how far a replacement process got, with a leading space; empty for a survivor."""
    if fact is None or fact.marks.has_survived:
        return ""
    if fact.script is None:
        return " before the new process had started"
    if fact.script.recovery is Recovery.SURVIVORS:
        return " while the new process repeated the last step"
    return " while the new process was on its way to the others' step"


def hang_limits(job: Job, settings: HangSettings) -> HangSettings:
    """Return a script's hang limits, raised after each apparent hang in case it was only waiting."""
    hangs = sum(code_of(incident.cause) in STANDSTILLS for incident in job.incidents)
    floors = settings.script_floors * HANG_LIMIT_FACTOR**hangs
    return replace(settings, script_floors=min(floors, settings.ceiling_s / settings.floor_s))


def record_restart(turn: Turn, run: RunView, *, ends: bool = False) -> list[Decision]:
    """Record the step at which a restarted script resumed, once every rank has completed a step.

    Args:
        ends: whether the generation is about to end; the step is then recorded as soon as any rank knows it.
    """
    if not restarts.is_restart(run.job, turn.level):
        return []
    marks = [fact.marks for fact in run.ranks.values()]
    times = [mark.stepped_at for mark in marks if mark.stepped_at is not None]
    step = min((mark.resume_step for mark in marks if mark.resume_step is not None), default=None)
    all_stepped = len(times) == len(run.generation.members)
    is_due = all_stepped or (ends and step is not None)
    if not is_due or not restarts.is_news(run.generation, step):
        return []
    command = MarkStepped(
        job_id=run.job.job_id,
        generation=run.generation.number,
        stepped_at=max(times) if all_stepped else 0.0,
        resume_step=step,
    )
    reason = f"generation {run.generation.number}: {restarts.outcome(step)}"
    return [Decision(action=command, reason=reason)]


def appended_again(run: RunView) -> tuple[str, ...]:
    """Return the files to which a restarted script has appended again. Other recoveries cut or spare such files."""
    scripts = (fact.script for fact in run.ranks.values() if fact.script)
    plain = (
        script for script in scripts if script.recovery in (Recovery.RESTART, Recovery.UNKNOWN)
    )
    paths = sorted({path for script in plain for path in script.appended})
    return tuple(shortened(path, MAX_PATH_BYTES) for path in paths[:MAX_APPENDED])


def completed_text(spec: JobSpec, outcomes: Mapping[int, WorkerOutcome]) -> str:
    """Describe the end of a script that exited with code 0 on all ranks."""
    count, step = len(outcomes), outcomes[min(outcomes)].step
    if is_dataset_job(spec):
        return "all of its lots are done; 'distroml dataset ls' shows the result"
    text = "its script has ended"
    text += f" on all {count} workers" if count > 1 else ""
    text += f" at step {step}" if step else ""
    if count > 1 and all(outcome.alone for outcome in outcomes.values()):
        text += (
            ", but it never called init_process_group, so each worker ran by itself. To train one model together, "
            "call torch.distributed.init_process_group or distroml.elastic; else use --workers 1"
        )
    return text
