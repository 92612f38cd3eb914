"""Joins the records of one run's hosts, and decides which runs form one story. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Final

from msgspec.structs import replace

from distroml.cli.report.page.requests import story_requests
from distroml.cli.report.record.format import Answer, Launcher, Record

MAX_INCIDENTS: Final = 128


def joined(records: Iterable[Record]) -> Record | None:
    """Return one record with all that any host of a run has seen, or None if there is none.

    Where they differ, the host that has followed the job furthest is right. Only two records are held at a time.
    """
    whole = None
    for record in records:
        whole = record if whole is None else _both(*sorted((whole, record), key=_progress))
    return whole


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
    launchers: dict[tuple[str, float], Launcher] = {}
    for launcher in sorted((*behind.launchers, *ahead.launchers), key=lambda each: each.heard_at):
        launchers[launcher.host + launcher.process, launcher.started_at] = launcher
    responses = dict(ahead.responses)
    for path, answer in behind.responses.items() if behind.job_id == ahead.job_id else ():
        own = responses.setdefault(path, answer)
        if own is not answer and own.status == answer.status == 200:
            responses[path] = Answer(200, _completed(path, own.json, answer.json))
    # A host that has joined later has found the state of this very run.
    uses = filter(None, (ahead.state, behind.state))
    return replace(
        ahead,
        state=min(
            uses, key=lambda use: -1 if use.from_step is None else use.from_step, default=None
        ),
        launchers=sorted(launchers.values(), key=lambda launcher: launcher.started_at),
        responses=responses,
    )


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
