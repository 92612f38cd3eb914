"""How far the ranks of a failed generation had come, according to their reports. Pure."""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from distroml.model import BLAMELESS
from distroml.model.jobs.evidence.causes import CauseCode, Moment
from distroml.model.layout.script_facts import Recovery
from distroml.model.reports import WorkerFact, WorkerPhase
from distroml.runtime.coordinator.decisions import RunView
from distroml.runtime.coordinator.lifecycle.failure_cause import Blame, Evidence

_WAITED: Final = re.compile(r"(?:Timed out waiting |timeout after |Timeout\(ms\)=)(\d{1,10})")
"""The milliseconds after which Gloo, torch's store or NCCL's watchdog has given up."""


def with_moment(run: RunView, verdict: Blame, evidence: Sequence[Evidence]) -> Blame:
    """Add to a verdict how far the ranks had come. A timeout is dated at the beginning of its wait, as a hang is."""
    cause, facts = verdict.cause, list(run.ranks.values())
    if cause.kind in BLAMELESS:
        return verdict
    scripts = [fact.script for fact in facts if fact.script]
    has_stepped = any(fact.marks.stepped_at is not None for fact in facts)
    waits_since = _wait_began_at(verdict, evidence)
    stalled_at = _last_step_at(facts) if has_stepped else None
    saves = (s.save or s.other_save for s in scripts if s.recovery is Recovery.RESTART)
    moment = replace(
        cause.moment or Moment(),
        stalled_at=min(stalled_at or waits_since, waits_since),
        has_stepped=has_stepped,
        has_old_state=run.job.highest_step > 0
        or any(s.is_restoring or s.has_state_dir for s in scripts),
        follows_save=any(save and save.step == run.highest_step > 0 for save in saves),
        is_at_end=len(facts) == len(run.generation.members) and all(map(has_returned, facts)),
    )
    return replace(verdict, cause=replace(cause, moment=moment), observed_at=waits_since)


def has_returned(fact: WorkerFact) -> bool:
    """Return whether a rank's script has come to its end, although its process may have died while it exited."""
    if fact.program_end is not None:
        return fact.program_end.ending is not None and fact.program_end.ending.is_at_exit
    is_done = fact.outcome is not None or fact.phase is WorkerPhase.FINISHING
    return fact.script is not None and (is_done or fact.script.has_returned)


def _last_step_at(facts: Sequence[WorkerFact]) -> float:
    """Return when the last step ended. A script that has failed tells exactly, whereas an agent may hear seconds late."""
    told = [end.stepped_at for fact in facts if (end := fact.program_end) and end.stepped_at]
    return max(told or [fact.step_at for fact in facts])


def _wait_began_at(verdict: Blame, evidence: Sequence[Evidence]) -> float:
    """Return when the wait began that has ended in a timeout, or else when the failure was seen."""
    began = [verdict.observed_at]
    for sign in evidence if verdict.cause.code in (CauseCode.TIMEOUT, CauseCode.NETWORK) else ():
        if waited := _WAITED.search(sign.description):
            began.append((sign.raised.at if sign.raised else sign.at) - int(waited[1]) / 1000)
    return min(began)
