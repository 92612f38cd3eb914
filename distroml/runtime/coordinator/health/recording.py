"""Recording of reported anomalies in the replicated log, ahead of dependent decisions. Pure.

Agents repeat an anomaly until it is recorded, and recording is idempotent, so a new leader needs no handover.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Final

from distroml.model import Culprit, Job, Member
from distroml.model.commands.health import RecordAnomaly
from distroml.model.jobs.health import Anomaly, AnomalyKey, Remedy
from distroml.runtime.coordinator.decisions import Decision, Turn, WriteManifest, at_work, running
from distroml.runtime.coordinator.lifecycle.planned.resizing import can_do_without, room_elsewhere
from distroml.runtime.coordinator.monitoring.facts import Facts

MAX_PER_TURN: Final = 64
"""The most anomalies recorded per job in one reconciler pass."""

Reported = dict[str, dict[AnomalyKey, Anomaly]]
"""Reported anomalies, by run id and anomaly key."""


def reported(facts: Facts) -> Reported:
    """Collect the anomalies of all workers, including exited workers and those on lost nodes."""
    by_run: Reported = {}
    for node in facts.nodes.values():
        for fact in node.report.workers if node.report else ():
            for anomaly in fact.anomalies:
                by_run.setdefault(fact.run_id, {}).setdefault(anomaly.key, anomaly)
    return by_run


def unrecorded(job: Job, found: Reported) -> list[Anomaly]:
    """Return a job's anomalies in ``found`` that the replicated log has not recorded yet, oldest first.

    Within a step, an anomaly that ends the generation comes last.
    """
    if job.run_id not in found:
        return []
    pending = (
        anomaly
        for anomaly in found[job.run_id].values()
        if 0 < anomaly.generation <= job.generation_number and not job.health.has_recorded(anomaly)
    )
    return sorted(
        pending, key=lambda anomaly: (anomaly.key[:2], anomaly.remedy.ends_generation, anomaly.key)
    )


def recorded_first(
    turn: Turn, job: Job, anomalies: Sequence[Anomaly], others: Callable[[], list[Decision]]
) -> list[Decision]:
    """Return decisions that record ``anomalies``, followed by the job's other decisions.

    The others are withheld only if a remedy ends the generation or there are over ``MAX_PER_TURN`` anomalies. Always
    withholding them would let a stream of anomalies stop all supervision.
    """
    records = [_record(turn, job, anomaly) for anomaly in anomalies[:MAX_PER_TURN]]
    if len(anomalies) > MAX_PER_TURN or any(
        anomaly.remedy.ends_generation for anomaly in anomalies
    ):
        return records
    # Manifests are written outside the log, so hold them back until the skipped batches are recorded.
    skipped = [anomaly.step for anomaly in anomalies if anomaly.skips]
    return records + [
        decision
        for decision in others()
        if not (
            skipped
            and isinstance(decision.action, WriteManifest)
            and decision.action.step >= skipped[0]
        )
    ]


def _record(turn: Turn, job: Job, anomaly: Anomaly) -> Decision:
    run, work = running(job, turn.facts), at_work(job, turn.facts)
    finders = work if work.generation.number == anomaly.generation else run
    ranks = {suspect.rank for suspect in anomaly.suspects if finders.key[1] == anomaly.generation}
    suspects = [member for member in finders.generation.members if member.rank in ranks]
    replaced = suspects if anomaly.remedy is Remedy.RESTART else ()
    has_gpus = any(map(finders.generation.gpu_of, suspects))
    command = RecordAnomaly(
        job_id=job.job_id,
        anomaly=anomaly,
        # A rank's progress may reach its agent later than the anomaly.
        highest_step=max(run.highest_step, work.highest_step, anomaly.step - 1),
        culprits=tuple(
            Culprit(member.node, finders.ranks[member.rank].worker)
            for member in replaced
            if member.rank in finders.ranks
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
