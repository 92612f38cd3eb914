"""Updates of a ``WorkerFact`` from worker messages, with size limits because workers run user code."""

from __future__ import annotations

import msgspec

from distroml.common import step_ranges
from distroml.common.text.shortening import shortened
from distroml.model import FailureKind
from distroml.model.jobs.health import MAX_EVIDENCE_BYTES, Anomaly, Suspect
from distroml.model.layout.obstacles import Obstacle
from distroml.model.layout.script_facts import ScriptFact, Storing
from distroml.model.nodes.platforms import MAX_PLATFORMS
from distroml.model.reports import (
    Former,
    Marks,
    WorkerFact,
    WorkerFailure,
    WorkerOutcome,
    WorkerPhase,
)
from distroml.runtime.control import messages as control
from distroml.runtime.control.host_clock import host_time
from distroml.runtime.control.messages import (
    MAX_METRIC_NAME_CHARS,
    MAX_METRIC_NAMES,
    FromWorker,
    Join,
)
from distroml.runtime.control.rendezvous_keys import generation_of

MAX_SHARDS = 64
"""The number of recent durable shards reported per worker; the coordinator needs only a few."""
MAX_ABANDONED = 4
"""The number of recently abandoned checkpoint steps reported per worker."""
MAX_ANOMALIES = 32
"""The most anomalies per worker that may wait to be recorded in the replicated log."""
MAX_SUSPECTS = 16
MAX_SKIPS = 16
MAX_GATHERED_SKIPS = 1025
"""The most skipped step ranges per anomaly, including those inherited from dropped anomalies.

The state machine fails a job that has more.
"""
MAX_REASON_BYTES = 400
MAX_RISK_BYTES, MAX_CODE_CHARACTERS = 500, 40
MAX_GPU_CHARS = 64
MAX_NAME_CHARS = 64
MAX_RENDEZVOUS_BYTES = 1024 * 1024
"""The total size of the keys and values that one rank may publish; Gloo uses 8 bytes per peer."""


class ProtocolViolation(Exception):
    """A worker sent a message that is invalid or exceeds a limit."""


def joined(fact: WorkerFact, join: Join, leaving: int | None) -> WorkerFact:
    """Return the worker's state reset for a new generation.

    ``leaving`` is the outgoing generation of a planned change, if any. Shards saved in it are retained.
    """
    if fact.generation and join.drops_state_of(fact.generation):
        fact = msgspec.structs.replace(fact, has_state=False, step=join.steps_done, epoch=0)
    return msgspec.structs.replace(
        fact,
        generation=join.generation,
        rank=join.rank,
        former=fact.former_of(leaving),
        phase=WorkerPhase.CONNECTING,
        marks=Marks(left_at=fact.parked_at),
        timing=None,
        parked_at=None,
        parked_reason="",
        bereft=False,
        program_pid=None,
        program_end=None,
        script=None,
        state_risk=None,
        spare=None,
        shards=(),
        abandoned=(),
        rendezvous={},
        waiting_s=0.0,
        data_waiting_s=0.0,
        data_problem="",
        not_finite_step=None,  # recovery may roll back to an earlier step
    )


def progressed(fact: WorkerFact, message: control.Progress) -> WorkerFact:
    """Return the worker's state updated from a ``Progress`` message."""
    entered = message.phase is not fact.phase
    at_work = message.phase is WorkerPhase.TRAINING
    stepped = message.step != fact.step or (entered and at_work)
    return msgspec.structs.replace(
        fact,
        phase=message.phase,
        step=message.step,
        epoch=message.epoch,
        total_steps=message.total_steps or fact.total_steps,
        # A script's ranks may rendezvous at any time, so their keys stay.
        rendezvous={} if at_work and message.program_pid is None else fact.rendezvous,
        marks=message.marks or fact.marks,
        timing=message.timing or fact.timing,
        waiting_s=message.waiting_s,
        data_waiting_s=message.data_waiting_s,
        data_problem=shortened(message.data_problem, MAX_REASON_BYTES),
        evaluating=message.evaluating,
        program_pid=message.program_pid,
        signs_of_life=message.signs_of_life,
        standby=message.standby,
        spare=message.spare,
        script=_with_bounded_risk(message.script),
        state_risk=_bounded(message.state_risk) if message.state_risk else fact.state_risk,
        not_finite_step=message.not_finite_step or fact.not_finite_step,
        gpu=fact.gpu or message.gpu[:MAX_GPU_CHARS],  # set once: each value is a series in /metrics
        step_at=host_time() if stepped else fact.step_at,
    )


def _with_bounded_risk(script: ScriptFact | None) -> ScriptFact | None:
    if script is None or script.risk is None:
        return script
    return msgspec.structs.replace(script, risk=_bounded(script.risk))


def _bounded(risk: Obstacle) -> Obstacle:
    reason, advice = (
        " ".join(shortened(clause, MAX_RISK_BYTES).split()).rstrip(".")
        for clause in (risk.reason, risk.advice)
    )
    return Obstacle(reason, advice, risk.code[:MAX_CODE_CHARACTERS])


def is_urgent(fact: WorkerFact, message: control.Progress) -> bool:
    """Return whether a progress update should be sent before the next regular report.

    Updates between rendezvous and the first step are not urgent: nobody waits for them, and each report takes CPU time
    from that step on all nodes. Scripts are exempt, since they may never report a step.
    """
    marks = message.marks
    is_beginning = message.phase in (WorkerPhase.RESTORING, WorkerPhase.TRAINING)
    if is_beginning and marks and marks.stepped_at is None and message.program_pid is None:
        return False
    has_raised = message.script and message.script.raised and message.script != fact.script
    is_awaited = message.spare != fact.spare or _storing(message.script) != _storing(fact.script)
    return message.phase is not fact.phase or marks is not None or bool(has_raised) or is_awaited


def _storing(script: ScriptFact | None) -> Storing | None:
    return script.storing if script else None


def with_key(fact: WorkerFact, key: str, value: bytes) -> WorkerFact:
    """Return ``fact`` with a rendezvous key added; raise ``ProtocolViolation`` above the size limit."""
    keys = {**fact.rendezvous, key: value}
    if sum(len(k) + len(v) for k, v in keys.items()) > MAX_RENDEZVOUS_BYTES:
        raise ProtocolViolation(f"its rendezvous keys take more than {MAX_RENDEZVOUS_BYTES} bytes")
    return msgspec.structs.replace(fact, rendezvous=keys)


def with_anomaly(fact: WorkerFact, anomaly: Anomaly) -> WorkerFact:
    """Return ``fact`` with an anomaly added, ignoring duplicates.

    Raises:
        ProtocolViolation: the anomaly is malformed or too large for the replicated log.
    """
    steps = (anomaly.step, anomaly.trusted_step, *(step for skip in anomaly.skips for step in skip))
    are_steps = all(0 <= step < 2**63 for step in steps) and all(a <= b for a, b in anomaly.skips)
    if not anomaly.has_valid_kind or not are_steps:
        raise ProtocolViolation("it has reported an anomaly of no known kind, or in no step")
    if len(anomaly.evidence) > MAX_EVIDENCE_BYTES or len(anomaly.skips) > MAX_SKIPS:
        raise ProtocolViolation("it has reported an anomaly that is too large")
    if any(pending.key == anomaly.key for pending in fact.anomalies):
        return fact
    suspects = tuple(
        Suspect(
            rank=suspect.rank, node=suspect.node[:MAX_NAME_CHARS], gpu=suspect.gpu[:MAX_GPU_CHARS]
        )
        for suspect in anomaly.suspects[:MAX_SUSPECTS]
    )
    reason = shortened(anomaly.reason, MAX_REASON_BYTES)
    anomaly = msgspec.structs.replace(anomaly, reason=reason, suspects=suspects)
    return msgspec.structs.replace(fact, anomalies=_fewer((*fact.anomalies, anomaly)))


def _fewer(anomalies: tuple[Anomaly, ...]) -> tuple[Anomaly, ...]:
    """Enforce ``MAX_ANOMALIES`` by dropping the oldest of the least severe anomalies.

    Its skipped steps move to the newest anomaly, which the log cannot have recorded from this worker yet.
    """
    if len(anomalies) <= MAX_ANOMALIES:
        return anomalies
    *older, newest = anomalies
    dropped = min(older, key=lambda anomaly: (anomaly.remedy.ends_generation, anomaly.is_faulty))
    skips = step_ranges.merged(dropped.skips, newest.skips)[:MAX_GATHERED_SKIPS]
    remaining = (anomaly for anomaly in older if anomaly is not dropped)
    return (*remaining, msgspec.structs.replace(newest, skips=skips))


def generation_in(message: FromWorker) -> int | None:
    """Return the generation that a message concerns, or None if it is accepted in any generation.

    Raises:
        ProtocolViolation: a rendezvous key names no generation.
    """
    match message:
        case control.Rendezvous(key=key):
            generation = generation_of(key)
            if generation is None:
                raise ProtocolViolation(f"its rendezvous key '{key[:80]}' names no generation")
            return generation
        case control.Hello() | control.Parked() | control.Failed() | control.NeedCheckpoint():
            return None
        case control.AnomalyFound():
            return None
        case (
            control.NeedCode()
            | control.NeedFolder()
            | control.KeepFolder()
            | control.CannotKeep()
            | control.NeedState()
            | control.KeepState()
            | control.NeedImagePin()
        ):
            return None
    return message.generation


def saved(
    before: WorkerFact | Former, message: control.ShardDurable | control.ShardAbandoned
) -> dict[str, object]:
    """Return the field update that appends a durable or abandoned shard, dropping the oldest if full."""
    if isinstance(message, control.ShardDurable):
        return {"shards": (*before.shards, message.shard)[-MAX_SHARDS:]}
    entry = (message.step, shortened(message.reason, MAX_REASON_BYTES))
    return {"abandoned": (*before.abandoned, entry)[-MAX_ABANDONED:]}


def failure_of(error: str) -> WorkerFailure:
    """Create a failure record that the agent reports on a worker's behalf."""
    return WorkerFailure(kind=FailureKind.ERROR, error=error, traceback="", at=host_time())


def bounded(outcome: WorkerOutcome) -> WorkerOutcome:
    """Return the outcome truncated to fit in the replicated log, since its metrics come from user code."""
    metrics = {
        name[:MAX_METRIC_NAME_CHARS]: outcome.metrics[name]
        for name in sorted(outcome.metrics)[:MAX_METRIC_NAMES]
    }
    why = shortened(outcome.ended_early, MAX_REASON_BYTES)
    platforms = tuple(
        msgspec.structs.replace(use, platform=use.platform.bounded())
        for use in outcome.platforms[:MAX_PLATFORMS]
    )
    return msgspec.structs.replace(outcome, metrics=metrics, ended_early=why, platforms=platforms)
