"""Growth from memory: when a script's ranks are asked to make room for more hosts, and when they have. Pure.

The ranks answer ``AskForRoom`` at a step boundary: they take a memory snapshot, and exit. Until then they train on and
nothing waits for them, so a long step or an evaluation is never cut short, and a script that finishes meanwhile completes
its job. Their workers stay with the snapshot, from which the next generation starts as after a failure.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Sequence
from typing import Final

from distroml.model.commands import AskForRoom
from distroml.model.jobs.evidence.causes import CauseCode
from distroml.model.levels import Feature
from distroml.model.reports import WorkerFact
from distroml.runtime.coordinator.decisions import Decision, RunView, Turn
from distroml.runtime.coordinator.lifecycle.failure_cause import Evidence
from distroml.runtime.coordinator.lifecycle.scripts import EXIT_S
from distroml.runtime.coordinator.monitoring.facts import workers_of

PATIENCE_S: Final = 600.0
"""The time without an answer after which a save of the script's own lets the run grow too. The request stays."""
PREPARATION_S: Final = 30.0
"""How long the ranks train on while standby processes do their imports, for which all would otherwise stand still."""
STANDBY_START_S: Final = 2.0
"""The time from a script's first step until its worker is known to keep standby processes."""


def can_be_made(turn: Turn, run: RunView) -> bool:
    """Return whether more ranks could go on from a snapshot that the present ones take on request."""
    scripts = [fact.script for fact in run.ranks.values() if fact.script and fact.script.can_resize]
    return turn.level >= Feature.GROWTH_FROM_MEMORY and len(scripts) == len(run.generation.members)


def is_overdue(turn: Turn, run: RunView) -> bool:
    """Return whether the ranks were asked long ago, and may never answer."""
    asked_at = run.generation.room_asked_at
    return asked_at is not None and turn.now.wall_s - asked_at >= PATIENCE_S


def ask(turn: Turn, run: RunView, joining: Collection[str], growth: str) -> list[Decision]:
    """Ask the ranks once all have completed a step, and the hosts are prepared.

    Args:
        joining: the nodes that the next generation would add.
        growth: the description of that change.
    """
    stepped_at = [at for fact in run.ranks.values() if (at := fact.marks.stepped_at) is not None]
    if run.generation.room_asked_at is not None or len(stepped_at) < len(run.generation.members):
        return []
    if _is_preparing(turn, run, joining, max(stepped_at)):
        return []
    return _request(run, f"{growth}; its script ends with a snapshot after its next step")


def withdraw(run: RunView, why: str) -> list[Decision]:
    """Let the ranks train on, if they were asked."""
    if run.generation.room_asked_at is None:
        return []
    return _request(run, f"the run keeps its size, since {why}", is_withdrawn=True)


def is_answer(sign: Evidence) -> bool:
    """Return whether a rank's script has ended as it was asked to."""
    return sign.given_code is CauseCode.GROWS


def is_made(evidence: Sequence[Evidence]) -> bool:
    """Return whether the ranks end to make room. Once one has, only a failure from outside is more than an echo."""
    others = (sign for sign in evidence if not is_answer(sign))
    return any(map(is_answer, evidence)) and not any(sign.is_external for sign in others)


def awaits_exits(turn: Turn, run: RunView, evidence: Sequence[Evidence]) -> bool:
    """Return whether some ranks may still be busy with the snapshot, with which others have ended."""
    waited_s = abs(turn.now.wall_s - min(sign.at for sign in evidence if is_answer(sign)))
    return len(evidence) < len(run.generation.members) and waited_s < EXIT_S


def _request(run: RunView, why: str, *, is_withdrawn: bool = False) -> list[Decision]:
    number = run.generation.number
    reason = f"generation {number}: {why}"
    command = AskForRoom(
        job_id=run.job.job_id, generation=number, reason=reason, is_withdrawn=is_withdrawn
    )
    return [Decision(action=command, reason=reason)]


def _is_preparing(turn: Turn, run: RunView, joining: Collection[str], stepped_at: float) -> bool:
    """Return whether a rank of the next generation would start cold now, but soon in a standby process."""
    views, ranks = [turn.survey.views[node] for node in joining], run.ranks.values()
    trained_s = abs(turn.now.wall_s - stepped_at)
    present_s = min(turn.now.monotonic_s - view.sighting.since_s for view in views)
    if not run.job.spec.standby or min(trained_s, present_s) >= PREPARATION_S:
        return False
    if not all(fact.script and fact.script.handover for fact in ranks):
        return trained_s < STANDBY_START_S
    prepared = Counter(node for node, fact in workers_of(run.job, turn.facts) if _is_prepared(fact))
    lacks_spares = any(prepared[view.node.name] < view.node.slots for view in views)
    return lacks_spares or any(fact.standby and not fact.standby.ready for fact in ranks)


def _is_prepared(fact: WorkerFact) -> bool:
    """Return whether a worker is a spare that has nothing more to gain from waiting."""
    if fact.spare is None or fact.ended_at is not None:
        return False
    return fact.standby.ready if fact.standby else bool(fact.spare.why_cold)
