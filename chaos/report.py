"""The reports of a run: ``report.json`` for programs and a self-contained ``report.html`` for people."""

from __future__ import annotations

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

import msgspec

from chaos.checkers import CHECKERS
from chaos.checkers.facts import History, of
from chaos.records import (
    Ended,
    FaultBegan,
    Incident,
    JobEnded,
    JobSeen,
    LeaderSeen,
    MemorySeen,
    Operation,
    Outcome,
    Settled,
    Streamed,
    Violation,
)
from chaos.specs import VICTIM
from chaos.tally import quantile
from chaos.timeline import began, timeline

FORMAT = 1
_TEMPLATE = Path(__file__).with_name("report.html")
_PLACE = "/*DATA*/null"
TRAINS = frozenset({"RUNNING", "CHECKPOINTING"})

Json = dict[str, Any]


def write_report(folder: Path, history: History, violations: Sequence[Violation]) -> Json:
    """Write both reports into the run directory and return the contents of ``report.json``.

    Raises:
        OSError: the folder cannot be written to.
    """
    report = summary(history, violations)
    (folder / "report.json").write_bytes(msgspec.json.format(msgspec.json.encode(report)))
    page = {"report": report, "timeline": timeline(history, list(violations))}
    (folder / "report.html").write_text(_page(page), encoding="utf-8")
    return report


def _page(data: Json) -> str:
    # Inside of a script element only "</" could end it; "<" may always be escaped in JSON.
    text = msgspec.json.encode(data).decode().replace("<", "\\u003c")
    template = _TEMPLATE.read_text(encoding="utf-8")
    if template.count(_PLACE) != 1:
        raise ValueError(f"{_TEMPLATE} must have {_PLACE} once")
    return template.replace(_PLACE, text)


def summary(history: History, violations: Sequence[Violation]) -> Json:
    """Summarize a run as the contents of ``report.json``."""
    first = began(history)
    ends = of(history, JobEnded)
    references = {job.job_id for job in ends if job.undisturbed}
    ends = [job for job in ends if job.undisturbed or job.job_id not in references]
    return {
        "format": FORMAT,
        "run": msgspec.to_builtins(first) if first else {},
        "complete": bool(of(history, Ended)),
        "held": not violations,
        "violations": [msgspec.to_builtins(violation) for violation in violations],
        "checkers": {
            name: sum(violation.checker == name for violation in violations) for name in CHECKERS
        },
        "faults": _faults(history),
        "operations": _operations(history),
        "recoveries": _recoveries(
            [incident for incident in of(history, Incident) if incident.ends_generation]
        ),
        "goodput": _goodput(history),
        "leaders": {
            "terms": len({leader.term for leader in of(history, LeaderSeen)}),
            "changes": max(0, len(of(history, LeaderSeen)) - 1),
        },
        "jobs": [_job(job, history) for job in ends],
        "streams": _streams(of(history, Streamed)),
        "comeback": _comeback(of(history, Settled)),
        "memory": _memory(of(history, MemorySeen)),
    }


def _faults(history: History) -> Json:
    faults = of(history, FaultBegan)
    by_kind = Counter((fault.family, fault.kind) for fault in faults)
    return {
        "total": len(faults),
        "by_family": dict(sorted(Counter(fault.family for fault in faults).items())),
        "by_kind": {kind: count for (_, kind), count in sorted(by_kind.items())},
    }


def _operations(history: History) -> Json:
    stats: dict[str, Json] = {}
    groups: dict[str, list[Operation]] = defaultdict(list)
    for operation in of(history, Operation):
        groups[
            f"{operation.kind}, linearizable" if operation.linearizable else operation.kind
        ].append(operation)
    for kind, operations in sorted(groups.items()):
        outcomes = Counter(operation.outcome.value for operation in operations)
        took_ms = [
            1000 * (operation.at_s - operation.invoked_s)
            for operation in operations
            if operation.outcome is Outcome.OK
        ]
        stats[kind] = {
            **{outcome.value: outcomes[outcome.value] for outcome in Outcome},
            **_spread(took_ms, "ms"),
        }
    return stats


def _recoveries(incidents: list[Incident]) -> Json:
    phases: dict[str, list[float]] = defaultdict(list)
    for incident in incidents:
        for phase, took_ms in incident.phases_ms.items():
            phases[phase].append(took_ms)
    lost = [incident.steps_lost for incident in incidents if incident.steps_lost is not None]
    return {
        "incidents": len(incidents),
        "recovered": sum(incident.recovered for incident in incidents),
        "total": _spread(
            [incident.total_ms for incident in incidents if incident.total_ms is not None], "ms"
        ),
        "phases": {name: _spread(values, "ms") for name, values in phases.items()},
        "steps_lost": {
            "total": sum(lost),
            "most": max(lost, default=0),
            "none": sum(steps == 0 for steps in lost),
        },
    }


def _goodput(history: History) -> Json:
    """Compute the fraction of steps that were useful, and the fraction of their lifetime that jobs spent training."""
    references = {job.job_id for job in of(history, JobEnded) if job.undisturbed}
    useful = sum(
        job.total_steps or 0
        for job in of(history, JobEnded)
        if job.state == "COMPLETED" and job.job_id not in references
    )
    repeated = sum(incident.steps_lost or 0 for incident in of(history, Incident))
    trained_s = lived_s = 0.0
    views_by_job: dict[str, list[JobSeen]] = defaultdict(list)
    for seen in of(history, JobSeen):
        views_by_job[seen.job_id].append(seen)
    for views in views_by_job.values():
        begun = [view for view in views if view.state != "QUEUED"]
        for before, after in itertools.pairwise(begun):
            lived_s += after.at_s - before.at_s
            trained_s += (after.at_s - before.at_s) if before.state in TRAINS else 0.0
    done = useful + repeated
    return {
        "useful_steps": useful,
        "repeated_steps": repeated,
        "share_of_steps": round(useful / done, 5) if done else None,
        "share_of_time": round(trained_s / lived_s, 4) if lived_s else None,
    }


def _job(job: JobEnded, history: History) -> Json:
    incidents = [i for i in of(history, Incident) if i.job_id == job.job_id]
    return {
        "job_id": job.job_id,
        "name": job.spec_name,
        "undisturbed": job.undisturbed,
        "state": job.state,
        "reason": job.reason,
        "steps": None if job.spec_name == VICTIM else job.total_steps,
        "incidents": len(incidents),
        "steps_lost": sum(i.steps_lost or 0 for i in incidents),
        "checkpoints": len(job.checkpoints),
        "corrupt": len(job.corrupt),
        "model_sha256": job.model_sha256,
    }


def _streams(streams: list[Streamed]) -> Json:
    followed = [stream for stream in streams if not stream.reference]
    return {
        "followed": len(followed),
        "ended": sum(stream.ended for stream in followed),
        "connections": sum(stream.connections for stream in followed),
        "items": sum(len(stream.items) for stream in followed),
    }


def _comeback(settled: list[Settled]) -> Json:
    if not settled:
        return {}
    took = [seconds for seconds in settled[-1].progress_s.values() if seconds is not None]
    return {
        "leader_s": settled[-1].leader_s,
        "progress_s": max(took, default=None),
        "jobs": len(settled[-1].progress_s),
    }


def _memory(samples: list[MemorySeen]) -> Json:
    by_node: dict[str, list[MemorySeen]] = defaultdict(list)
    for sample in samples:
        by_node[sample.node].append(sample)
    return {
        node: {
            "most_bytes": max(sample.rss_bytes for sample in node_samples),
            "last_bytes": node_samples[-1].rss_bytes,
            "most_files": max(sample.files for sample in node_samples),
            "processes": len({sample.pid for sample in node_samples}),
        }
        for node, node_samples in sorted(by_node.items())
    }


def _spread(values: Iterable[float], unit: str) -> Json:
    ordered = sorted(values)
    if not ordered:
        return {f"p50_{unit}": None, f"p99_{unit}": None, f"most_{unit}": None}
    return {
        f"p50_{unit}": round(quantile(ordered, 0.5), 1),
        f"p99_{unit}": round(quantile(ordered, 0.99), 1),
        f"most_{unit}": round(ordered[-1], 1),
    }
