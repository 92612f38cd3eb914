"""The data for the fault history chart: bars, points and counts on one time axis.

The functions are pure. ``report`` embeds their result in the HTML page, whose script only draws it.
"""

from __future__ import annotations

from collections import defaultdict
from typing import Any

from chaos.checkers.facts import History, of
from chaos.records import (
    Began,
    EventSeen,
    FaultBegan,
    FaultEnded,
    Incident,
    JobEnded,
    JobSeen,
    NodeSeen,
    Operation,
    Violation,
)
from chaos.specs import VICTIM
from distroml.model import TERMINAL

MAX_BINS = 600
"""The maximum number of time bins in the histogram of client operations."""
MAX_STEPS_PER_JOB = 400
GAP_S = 0.2
"""The minimum gap between two jobs in the same row."""

Json = dict[str, Any]


def timeline(history: History, violations: list[Violation]) -> Json:
    """Build the data for all rows of the chart."""
    end_s = max((_time(record) for record in history), default=1.0)
    return {
        "begin_s": min((round(record.at_s, 2) for record in of(history, NodeSeen)), default=0.0),
        "end_s": round(end_s, 2),
        "calm_s": _calm(history),
        "nodes": _nodes(history, end_s),
        "faults": _faults(history, end_s),
        "jobs": _jobs(history, end_s),
        "operations": _operations(history, end_s),
        "violations": [
            {"at_s": round(violation.at_s, 2), "checker": violation.checker, "what": violation.what}
            for violation in violations
            if violation.at_s is not None
        ],
    }


def _time(record: Any) -> float:
    return float(record.at_s)


def _calm(history: History) -> float | None:
    """Return the time at which the last fault ended, or None without faults."""
    ends = [record.at_s for record in history if isinstance(record, FaultBegan | FaultEnded)]
    return round(max(ends), 2) if ends else None


def _nodes(history: History, end_s: float) -> list[Json]:
    """Return bars for each node, one per period with the same role and term."""
    bars: dict[str, list[Json]] = defaultdict(list)
    for record in of(history, NodeSeen):
        role = record.role if record.answers else "silent"
        own = bars[record.node]
        at_s = round(record.at_s, 2)
        if own and (own[-1]["role"], own[-1]["term"]) == (role, record.term):
            continue
        if own:
            own[-1]["end_s"] = at_s
        own.append(
            {
                "at_s": at_s,
                "end_s": end_s,
                "role": role,
                "term": record.term,
                "reason": record.reason,
            }
        )
    return [{"name": name, "bars": node_bars} for name, node_bars in sorted(bars.items())]


def _faults(history: History, end_s: float) -> list[Json]:
    ended = {record.fault: record for record in of(history, FaultEnded)}
    bars = []
    for fault in of(history, FaultBegan):
        end = ended.get(fault.fault)
        bars.append(
            {
                "fault": fault.fault,
                "kind": fault.kind,
                "family": fault.family,
                "nodes": list(fault.nodes),
                "at_s": round(fault.at_s, 2),
                "end_s": round(end.at_s if end else end_s, 2),
                "detail": fault.detail,
                "during": fault.during,
                "note": end.note if end else "it was not taken back",
            }
        )
    return bars


def _jobs(history: History, end_s: float) -> list[Json]:
    views_by_job: dict[str, list[JobSeen]] = defaultdict(list)
    for seen in of(history, JobSeen):
        views_by_job[seen.job_id].append(seen)
    ends = {job.job_id: job for job in of(history, JobEnded)}
    undisturbed = {job.job_id for job in of(history, JobEnded) if job.undisturbed}
    finished_s: dict[str, float] = {}
    for event in of(history, EventSeen):
        if event.job_id is not None and event.data.get("status") in TERMINAL:
            finished_s.setdefault(event.job_id, event.at_s)
    commits: dict[str, dict[int, float]] = defaultdict(dict)
    corrupt: dict[str, dict[int, float]] = defaultdict(dict)
    for event in of(history, EventSeen):
        if event.job_id is not None and event.name in (
            "checkpoint_committed",
            "checkpoint_corrupt",
        ):
            into = commits if event.name == "checkpoint_committed" else corrupt
            into[event.job_id].setdefault(int(event.data["step"]), round(event.at_s, 2))
    incidents: dict[str, list[Incident]] = defaultdict(list)
    for incident in of(history, Incident):
        incidents[incident.job_id].append(incident)
    jobs = []
    for job_id, views in views_by_job.items():
        ended = ends.get(job_id)
        if job_id in undisturbed:
            continue
        jobs.append(
            {
                "job_id": job_id,
                "name": views[0].name,
                "victim": views[0].name == VICTIM,
                "total": ended.total_steps if ended else None,
                "state": ended.state if ended else views[-1].state,
                "states": _states(views, round(finished_s.get(job_id, end_s), 2)),
                "generations": _generations(views),
                "steps": _steps(views),
                "commits": [[at_s, step] for step, at_s in sorted(commits[job_id].items())],
                "corrupt": [[at_s, step] for step, at_s in sorted(corrupt[job_id].items())],
                "incidents": [
                    {
                        "at_s": round(incident.at_s, 2),
                        "reason": incident.reason,
                        "total_ms": incident.total_ms,
                        "steps_lost": incident.steps_lost,
                    }
                    for incident in incidents[job_id]
                ],
            }
        )
    return _rows(jobs)


def _by_log(seen: list[JobSeen]) -> list[JobSeen]:
    """Drop the views from lagging nodes, whose log index is lower than that of an earlier view."""
    newest, current = -1, []
    for view in seen:
        if view.log_index is None or view.log_index >= newest:
            newest = view.log_index if view.log_index is not None else newest
            current.append(view)
    return current


def _states(seen: list[JobSeen], end_s: float) -> list[Json]:
    bars: list[Json] = []
    for view in _by_log(seen):
        at_s = round(view.at_s, 2)
        if bars and bars[-1]["state"] == view.state:
            continue
        if bars:
            bars[-1]["end_s"] = at_s
        if view.state in TERMINAL:
            break
        bars.append({"at_s": at_s, "end_s": end_s, "state": view.state})
    return bars


def _generations(seen: list[JobSeen]) -> list[list[float]]:
    points: list[list[float]] = []
    for view in _by_log(seen):
        if view.generation and (not points or view.generation > points[-1][1]):
            points.append([round(view.at_s, 2), view.generation])
    return points


def _steps(seen: list[JobSeen]) -> list[list[float]]:
    points = [[round(view.at_s, 2), view.step] for view in _by_log(seen)]
    stride = -(-len(points) // MAX_STEPS_PER_JOB)
    return points[:: max(1, stride)] + points[-1:]


def _rows(jobs: list[Json]) -> list[Json]:
    """Assign jobs to chart rows so that they do not overlap. Victim jobs use separate rows."""
    ends: dict[bool, list[float]] = {True: [], False: []}
    for job in sorted(jobs, key=lambda job: job["steps"][0][0]):
        taken = ends[job["victim"]]
        begins = job["steps"][0][0]
        finishes = job["states"][-1]["end_s"] if job["states"] else begins
        row = next((n for n, end in enumerate(taken) if end + GAP_S <= begins), len(taken))
        taken[row : row + 1] = [finishes]
        job["row"] = row
    return jobs


def _operations(history: History, end_s: float) -> Json:
    width_s = max(0.5, end_s / MAX_BINS)
    count = int(end_s / width_s) + 1
    bins: dict[str, list[int]] = {name: [0] * count for name in ("ok", "failed", "unknown")}
    for operation in of(history, Operation):
        bins[operation.outcome.value][min(count - 1, int(operation.at_s / width_s))] += 1
    return {"width_s": width_s, **bins}


def began(history: History) -> Began | None:
    """Return the run's ``Began`` record, if any."""
    records = of(history, Began)
    return records[0] if records else None
