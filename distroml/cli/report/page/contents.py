"""Pure functions that turn records into the data of the report's page, which ``dashboard/src/report/contents.ts`` reads.

The page replays answers as the demo does: it selects curves and lines from one whole answer of each kind.
"""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from http import HTTPStatus
from typing import Any, Final

import msgspec

from distroml.cli.report.page.requests import job_request
from distroml.cli.report.record.format import Launcher, Record
from distroml.cli.report.record.messages import messages_of
from distroml.spec import JobSpec

MAX_RUNS_IN_FULL: Final = 8
"""The number of newest runs whose curves and output are included, so that the file can still be sent."""

Json = dict[str, Any]


def runs_of(records: Sequence[Record]) -> list[Json]:
    """Return what the page shows of each run."""
    return [
        {
            "job_id": record.job_id,
            "recorded_at": record.recorded_at,
            "hosts": [launcher.host for launcher in record.launchers],
            "from_step": record.state and record.state.from_step,
            "has_ended": bool(record.launchers) and all(each.ending for each in record.launchers),
            "remark": record.remark,
            "specification": _specification(record),
            "said": _messages(record.launchers),
            "responses": _responses(record, is_in_full=len(records) - index <= MAX_RUNS_IN_FULL),
        }
        for index, record in enumerate(records)
    ]


def _responses(record: Record, *, is_in_full: bool) -> dict[str, Json]:
    """Return an answer to each request of the page. An empty one stands in for any that is missing."""
    path = job_request(record.job_id)
    bodies = {
        request.removeprefix(path): answer.json
        for request, answer in record.responses.items()
        if answer.status == HTTPStatus.OK and request.startswith(path)
    }
    if "" not in bodies:
        return {}
    bulk = bodies if is_in_full else {}
    parts = {
        "": bodies[""],
        "/incidents": bodies.get("/incidents", {"incidents": []}),
        "/timeline": bodies.get("/timeline") or _bare_timeline(record),
        "/checkpoints": bodies.get("/checkpoints", {"checkpoints": []}),
        "/metrics?max_points=10000&times=true": _curves(bulk),
        "/logs/lines?direction=forward": _log(bulk),
    }
    return {path + part: {"status": 200, "json": body} for part, body in parts.items()}


def _bare_timeline(record: Record) -> Json:
    """Return a timeline with only the failures, for a record that has none, as from an older node."""
    failures = [
        {
            "number": incident["number"],
            "kind": incident["cause"]["kind"],
            "reason": incident["reason"],
            "rank": incident["cause"].get("rank"),
            "node": incident["cause"].get("node"),
            "observed_at": incident["observed_at"],
            "decided_at": incident["decided_at"],
            "lost_s": None,
        }
        for incident in record.incidents
        if incident.get("ends_generation", True)
    ]
    return {
        "job_id": record.job_id,
        "as_of": record.recorded_at,
        "goodput": None,
        "seconds": {},
        "dropped_periods": 0,
        "failures": failures,
    } | {name: [] for name in ("losses", "periods", "generations", "checkpoints")}


def _specification(record: Record) -> str:
    """Return a job's specification without defaults, as text: a browser would round its large integers."""
    spec = job.get("spec", {}) if (job := record.job) else {}
    defaults = json.loads(msgspec.json.encode(JobSpec(name="default")))
    return json.dumps(_differences(spec, defaults), indent=2, ensure_ascii=False)


def _differences(given: Mapping[str, Any], defaults: Mapping[str, Any]) -> Json:
    return {
        name: _differences(value, default)
        if isinstance(value, dict) and isinstance(default, dict)
        else value
        for name, value in given.items()
        if value != (default := defaults.get(name))
    }


def _curves(bodies: Mapping[str, Json]) -> Json:
    """Return the answer with the most curves, listing only the metrics that it has."""
    answers = [body for part, body in bodies.items() if part.endswith("&times=true")]
    if not answers:
        return {"names": [], "names_complete": True, "series": []}
    best = max(answers, key=lambda body: len(body["series"]))
    names = sorted(series["name"] for series in best["series"])
    is_complete = best["names_complete"] and len(names) == len(best["names"])
    return best | {"names": names, "names_complete": is_complete}


def _log(bodies: Mapping[str, Json]) -> Json:
    """Merge the recorded pages of a log, and mark each line before which others may be missing."""
    pages = [body for part, body in bodies.items() if part.startswith("/logs/lines?")]
    if not pages:
        return {"lines": [], "dropped_lines": 0, "complete": False}
    filled = [page["lines"] for page in pages if page["lines"]]
    total = max(page["kept_lines"] for page in pages)
    is_whole = len({line["id"] for page in filled for line in page}) >= total
    lines: dict[str, Json] = {}
    for first, *rest in sorted(filled, key=lambda page: (page[0]["generation"], page[0]["at"])):
        lines.setdefault(
            first["id"], first | {"follows_gap": True} if lines and not is_whole else first
        )
        for line in rest:
            lines.setdefault(line["id"], line)
    return {
        "lines": list(lines.values()),
        "dropped_lines": max(page["dropped_lines"] for page in pages) + max(0, total - len(lines)),
        "complete": is_whole and all(page["complete"] for page in pages),
    }


def _messages(launchers: Sequence[Launcher]) -> list[Json]:
    """Return the messages of all launchers by time. Several hosts tell the same story, which is shown once."""
    return [
        {
            "at": datetime.fromtimestamp(at, UTC).isoformat(timespec="milliseconds"),
            "hosts": [launcher.host for launcher in speakers],
            "lines": lines,
        }
        for at, lines, speakers in messages_of(launchers)
    ]
