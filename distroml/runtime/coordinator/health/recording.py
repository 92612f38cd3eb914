"""Puts the anomalies that workers report into the log, before anything that depends on them. Pure.

Agents report each until the log has it, and the log takes it once, so a new leader needs nothing from the old one.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from distroml.model import Culprit, Job, Member
from distroml.model.commands.health import RecordAnomaly
from distroml.model.jobs.health import Anomaly, AnomalyKey, Remedy
from distroml.runtime.coordinator.decisions import Decision, Turn, WriteManifest, at_work, running
from distroml.runtime.coordinator.lifecycle.resizing import can_do_without, room_elsewhere
from distroml.runtime.coordinator.monitoring.facts import Facts

MAX_PER_TURN: Final = 64
"""Of one job."""

Reported = dict[str, dict[AnomalyKey, Anomaly]]
"""By run."""


def reported(facts: Facts) -> Reported:
    """By any worker, also one that has ended or whose node is lost."""
    found: Reported = {}
    for node in facts.nodes.values():
        for fact in node.report.workers if node.report else ():
            for anomaly in fact.anomalies:
                found.setdefault(fact.run_id, {}).setdefault(anomaly.key, anomaly)
    return found


def unrecorded(job: Job, found: Reported) -> list[Anomaly]:
    """The oldest first; within a step, one that ends the generation comes last."""
    if job.run_id not in found:
        return []
    news = (
        one
        for one in found[job.run_id].values()
        if 0 < one.generation <= job.generation_number and not job.health.has_recorded(one)
    )
    return sorted(news, key=lambda one: (one.key[:2], one.remedy.ends_generation, one.key))


def recorded_first(
    turn: Turn, job: Job, anomalies: Sequence[Anomaly], others: Callable[[], list[Decision]]
) -> list[Decision]:
    """The decisions on a job that has ``unrecorded`` anomalies.

    The ``others`` are not held up unless a remedy would overturn them, or a flood of anomalies would stop all supervision.
    """
    records = [_record(turn, job, one) for one in anomalies[:MAX_PER_TURN]]
    if len(anomalies) > MAX_PER_TURN or any(one.remedy.ends_generation for one in anomalies):
        return records
    # Manifests are written beside the log, and no checkpoint may lack a batch that the log does not know of.
    skipped = [one.step for one in anomalies if one.skips]
    return records + [
        one
        for one in others()
        if not (skipped and isinstance(one.action, WriteManifest) and one.action.step >= skipped[0])
    ]


def _record(turn: Turn, job: Job, anomaly: Anomaly) -> Decision:
    run, work = running(job, turn.facts), at_work(job, turn.facts)
    finders = work if work.generation.number == anomaly.generation else run
    ranks = {one.rank for one in anomaly.suspects if finders.key[1] == anomaly.generation}
    suspects = [one for one in finders.generation.members if one.rank in ranks]
    replaced = suspects if anomaly.remedy is Remedy.RESTART else ()
    has_gpus = any(map(finders.generation.gpu_of, suspects))
    command = RecordAnomaly(
        job_id=job.job_id,
        anomaly=anomaly,
        # A rank's position reaches its agent later than what it has found.
        highest_step=max(run.highest_step, work.highest_step, anomaly.step - 1),
        culprits=tuple(
            Culprit(one.node, finders.ranks[one.rank].worker)
            for one in replaced
            if one.rank in finders.ranks
        ),
        can_spare_gpus=has_gpus and can_do_without(turn, job, suspects),
        why_they_stay=_why_they_stay(turn, job, anomaly, suspects),
    )
    return Decision(action=command, reason=anomaly.reason, together=True)


def _why_they_stay(turn: Turn, job: Job, anomaly: Anomaly, suspects: list[Member]) -> str:
    if anomaly.remedy is not Remedy.MOVE:
        return ""
    if anomaly.generation != job.generation_number:
        return "nothing moves for this, since the job has other ranks by now"
    if not suspects or turn.survey.unheard or room_elsewhere(turn, job, suspects):
        return ""
    return "no suitable node has a free slot now: add a node, or free a slot"
