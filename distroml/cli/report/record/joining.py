"""Joins the records of one run's hosts, and decides which runs form one story. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgspec.structs import replace

from distroml.cli.report.page.requests import job_request, story_requests
from distroml.cli.report.record.format import Answer, Launcher, Record, StateUse

MAX_INCIDENTS: Final = 128
_OF_THE_LANES: Final = ("periods", "dropped_periods", "generations", "checkpoints")


def joined(records: Iterable[Record]) -> Record | None:
    """Return one record with all that any host of a run has seen, or None if there is none.

    Where they differ, the host that has followed the job furthest is right. Only three records are held at a time.
    """
    launchers: dict[tuple[str, float], Launcher] = {}
    by_shortness: dict[bool, Record] = {}
    for record in records:
        for launcher in record.launchers:
            key = launcher.host + launcher.process, launcher.started_at
            launchers[key] = max(launcher, launchers.get(key, launcher), key=lambda each: each.heard_at)  # fmt: skip
        before = by_shortness.get(is_short := record.keepers is not None)
        by_shortness[is_short] = _both(*sorted((before, record), key=_progress)) if before else record  # fmt: skip
    whole, short = by_shortness.get(False), by_shortness.get(True)
    if (found := _brought_up(whole, short) if whole and short else whole or short) is None:
        return None
    return replace(found, launchers=sorted(launchers.values(), key=lambda each: each.started_at))


def continues(later: Record, earlier: Record) -> bool:
    """Return whether a run has used a state directory before another one that did not begin afresh."""
    use, before = later.state, earlier.state
    if use is None or before is None or use.from_step is None:
        return False
    return use.directory == before.directory and before.number < use.number


def all_incidents(newer: dict[str, Any], older: dict[str, Any]) -> dict[str, Any]:
    """Complete a list of incidents by what the API has dropped since an older one, as it does when a job finishes."""
    incidents = {entry["number"]: entry for entry in older["incidents"]}
    for entry in newer["incidents"]:
        before = incidents.get(entry["number"], entry)
        if _has_output(before) and not _has_output(entry):
            entry = entry | {key: before[key] for key in ("cause", "verdict") if key in before}
        incidents[entry["number"]] = entry
    ordered = [incidents[number] for number in sorted(incidents)]
    return newer | {"incidents": ordered[:1] + ordered[1:][1 - MAX_INCIDENTS :]}


def without_bulk(record: Record) -> Record:
    """Return a record without its curves and output."""
    kept = story_requests(record.job_id)
    responses = {path: answer for path, answer in record.responses.items() if path in kept}
    return replace(record, responses=responses)


def _has_output(incident: dict[str, Any]) -> bool:
    return bool(incident["cause"].get("traceback") or incident["cause"].get("last_lines"))


def _progress(record: Record) -> tuple[Any, ...]:
    """Return a key that grows as a job goes on. Clocks come last, since those of hosts differ."""
    if (job := record.job) is None:
        return ()
    counts = job["generation"], job["incidents"], job["step"]
    return job["finished_at"] is not None, *counts, record.recorded_at


def _both(behind: Record, ahead: Record) -> Record:
    responses = dict(ahead.responses)
    for path, answer in behind.responses.items() if behind.job_id == ahead.job_id else ():
        own = responses.setdefault(path, answer)
        if own is not answer and own.status == answer.status == 200:
            responses[path] = Answer(200, _completed(path, own.json, answer.json))
    return replace(ahead, state=_first_use(ahead, behind), responses=responses)


def _brought_up(whole: Record, short: Record) -> Record:
    """Add to a whole record what only short ones know, since their hosts have followed the job further."""
    path, state = job_request(whole.job_id), _first_use(whole, short)
    job, later = whole.job, short.job
    if job is None or later is None or whole.job_id != short.job_id:
        return replace(max(whole, short, key=_progress), state=state)
    if _progress(whole)[:-1] >= _progress(short)[:-1]:
        return replace(whole, state=state)
    is_same_ranks = job["generation"] == later["generation"] and not later["finished_at"]
    bodies: dict[str, Any] = {
        path: {**later, "workers": job["workers"] if is_same_ranks else []},
        f"{path}/incidents": {"incidents": _merged(whole.incidents, short.incidents)},
    }
    if (timeline := whole.timeline) and (totals := short.timeline):
        failures = {each["number"]: each for each in (*timeline["failures"], *totals["failures"])}
        bodies[f"{path}/timeline"] = {
            **totals,
            **{key: value for key, value in timeline.items() if key in _OF_THE_LANES},
            "failures": [failures[number] for number in sorted(failures)],
        }
    responses = {request: Answer(200, body) for request, body in bodies.items()}
    responses = short.responses | whole.responses | responses
    return replace(whole, state=state, recorded_at=short.recorded_at, responses=responses)


def _merged(whole: Iterable[Any], later: Iterable[Any]) -> list[Any]:
    """Return the incidents of both, each with its whole evidence and with its later course."""
    incidents = {entry["number"]: entry for entry in whole}
    for entry in later:
        known = incidents.get(entry["number"], {})
        evidence = {key: known[key] for key in ("cause", "collateral", "verdict") if key in known}
        incidents[entry["number"]] = entry | evidence
    return [incidents[number] for number in sorted(incidents)]


def _first_use(*records: Record) -> StateUse | None:
    """Return how a run has begun. A host that has joined later has found the state of this very run."""
    uses = filter(None, (record.state for record in records))
    return min(uses, key=lambda use: -1 if use.from_step is None else use.from_step, default=None)


def _completed(path: str, body: Any, other: Any) -> Any:
    """Add to an answer the incidents or lines of output that only another host has."""
    if path.endswith("/incidents"):
        return all_incidents(body, other)
    if "/logs/lines" not in path:
        return body

    def order(line: dict[str, Any]) -> tuple[int, str]:
        return line["generation"], line["at"]

    known = {line["id"] for line in body["lines"]}
    added = [line for line in other["lines"] if line["id"] not in known]
    if body["more"] and body["lines"]:  # lines beyond the page would hide the gap before them
        first, last = order(body["lines"][0]), order(body["lines"][-1])
        added = [line for line in added if first <= order(line) <= last]
    return body | {"lines": sorted([*body["lines"], *added], key=order)} if added else body
