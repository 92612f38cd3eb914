"""The decision whether a failed generation restarts: it does if there is a reason to expect another outcome. Pure.

It is made from the ranks' reports, and made again if their stacks are taken (``inspection.cluster``).
"""

from __future__ import annotations

from distroml.model import BLAMELESS, Cause, FailureKind
from distroml.model.jobs.evidence.causes import (
    CAUSES,
    STANDSTILLS,
    CauseCode,
    Moment,
    Prospect,
    Refusal,
)
from distroml.model.jobs.evidence.stacks import HoldupKind, ProcessState
from distroml.runtime.coordinator.decisions import Failed
from distroml.runtime.coordinator.monitoring.facts import RestartPolicy

_UNPLANNED = (CauseCode.KILLED, CauseCode.NETWORK, CauseCode.TIMEOUT, *STANDSTILLS)
"""The causes that can befall a script that is exiting. After any other, it may have ended only because it was asked to."""


def refusal_of(failed: Failed) -> Refusal | None:
    """Return why no restart follows a failure, or None if one does."""
    job, cause, refusal = failed.job, failed.cause, None
    if failed.policy is RestartPolicy.PROGRESS:
        refusal = Refusal.HOPELESS if failed.is_hopeless else None
    elif failed.policy is RestartPolicy.EXTERNAL:
        refusal = _unless_asked(failed) if failed.is_strike else None
    elif cause.kind not in BLAMELESS or cause.kind is FailureKind.GPU:
        if cause.code is CauseCode.STATE_REFUSED:
            refusal = Refusal.OWN_ERROR
        elif job.restarts >= job.spec.max_restarts:
            refusal = Refusal.USED_UP
    is_stuck = failed.is_strike and not cause.exchanged and failed.strikes >= job.spec.max_restarts
    return refusal or (Refusal.NO_PROGRESS if is_stuck else None)


def is_own_error(cause: Cause) -> bool:
    """Return whether a script has failed by itself."""
    has_ended = cause.kind in (FailureKind.ERROR, FailureKind.EXIT)
    return has_ended and _prospect(cause) is Prospect.NONE


def _unless_asked(failed: Failed) -> Refusal | None:
    """Return why a restart is of no use, for a run that has not asked for one after every failure."""
    cause = failed.cause
    moment, holdup = cause.moment or Moment(), cause.stacks and cause.stacks.holdup
    if is_own_error(cause):
        return Refusal.OWN_ERROR
    if moment.is_at_end and cause.code in _UNPLANNED:
        return Refusal.SCRIPT_ENDED
    if _prospect(cause) is not Prospect.UNLESS_REPEATED or cause.exchanged:
        return None
    # A survivor has numbered collectives that a newcomer has not, so their numbers prove nothing.
    if holdup and holdup.kind is HoldupKind.MISMATCH and not failed.has_survivors:
        return Refusal.MISMATCH
    return Refusal.REPEATED if _is_repeated(failed) else None


def _prospect(cause: Cause) -> Prospect:
    return CAUSES[cause.code or CauseCode.OTHER].prospect


def _is_repeated(failed: Failed) -> bool:
    """Return whether the generation before has failed for the same cause, at the same step and line."""
    failures = (
        incident
        for incident in reversed(failed.job.incidents)
        if incident.cause.kind not in BLAMELESS
    )
    before, cause = next(failures, None), failed.cause
    if before is None or _prospect(before.cause) is not Prospect.UNLESS_REPEATED:
        return False
    moment = before.cause.moment or Moment()
    # A script that has loaded its save shows the step of that save only with its next one.
    is_still_at_save = moment.follows_save and failed.highest_step == 0
    if before.highest_step != failed.highest_step and not is_still_at_save:
        return False
    earlier, lines = _lines(before.cause), _lines(cause)
    shared = earlier.keys() & lines.keys()
    if not shared or moment.has_stepped:
        return bool(shared)
    # Before a first step, the state may be at fault and give way to an older one, or an outage may still last.
    if moment.has_old_state or cause.kind is not FailureKind.HANG:
        return False
    # The script shows no steps, so only the number of a collective or its saves tell how far it has come.
    is_same_call = any(lines[line] == earlier[line] > 0 for line in shared)
    return is_same_call or not failed.has_progressed


def _lines(cause: Cause) -> dict[str, int]:
    """Return where the ranks have failed, each line with the number of its collective or 0.

    In a hang these are the lines of those that waited, since a rank that is only slow may be anywhere.
    """
    if holdup := cause.stacks and cause.stacks.holdup:
        places = [place for place in holdup.places if place.standing.spot.site]
        if any(place.standing.state is ProcessState.STOPPED for place in holdup.places):
            return {}
        waits = [p for p in places if p.collective or p.standing.state is ProcessState.FAILED]
        return {
            place.standing.spot.site: place.collective.number if place.collective else 0
            for place in waits or places
        }
    raised = cause.clues and cause.clues.ending and cause.clues.ending.raised
    lines = raised.traceback.splitlines() if raised else []
    frames = "\n".join(line for line in lines if line.startswith('  File "'))
    return {frames: 0} if frames else {}
