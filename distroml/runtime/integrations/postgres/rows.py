"""Conversion of runs and their parts to PostgreSQL rows."""

from __future__ import annotations

import json
import math
import re
from datetime import UTC, datetime
from typing import Any

import msgspec

from distroml.model import Checkpoint, Generation, Incident
from distroml.runtime.integrations.postgres.changes import Run, State

Row = dict[str, Any]
_UNSTORABLE = re.compile(r"[\0\ud800-\udfff]")


def text(value: str) -> str:
    """Replace NUL characters and lone surrogates, which PostgreSQL rejects in both text and JSON."""
    return _UNSTORABLE.sub("\N{REPLACEMENT CHARACTER}", value)


def moment(at: float | None) -> datetime | None:
    """Convert a Unix time to a UTC datetime, or return None if it is missing or out of range."""
    try:
        return None if at is None else datetime.fromtimestamp(at, UTC)
    except (ValueError, OverflowError, OSError):
        return None


def of_run(run: Run) -> Row:
    job, labels = run.job, run.job.labels
    return {
        **_columns(job, "job_id run_id name project submitted_by submit_index imported restarts"),
        **_columns(job, "status outcome reason created_at started_at finished_at"),
        **_columns(run, "project_uid forgotten_at"),
        "tags": _json(labels.tags),
        "notes": _plain(labels.notes) or None,
        "group_name": _plain(labels.group) or None,
        "spec": _json(job.spec),
        "result": job.result and _json(job.result),
        "log_index": run.index,
        "record": run.record(),
    }


def of_state(state: State) -> Row:
    return {
        **_columns(state, "status reason generation inferred"),
        "entered_at": moment(state.at),
        "log_index": state.index,
    }


def of_generation(generation: Generation, index: int) -> Row:
    return {
        **_columns(generation, "reason planned resume_step checkpoint_step formed_at running_at"),
        "generation": generation.number,
        "world_size": len(generation.members),
        "nodes": [member.node for member in generation.members],
        "log_index": index,
    }


def of_incident(incident: Incident, index: int) -> Row:
    return {
        **_columns(incident, "generation next_generation reason highest_step steps_lost"),
        **_columns(incident, "observed_at recovered_at"),
        **_columns(incident.cause, "kind node rank exit_code signal error"),
        "incident": incident.number,
        "phases_ms": _json(incident.phases_ms),
        "log_index": index,
    }


def output_of(incident: Incident) -> tuple[str | None, list[str]]:
    """Return the traceback and the last output lines of the process that failed."""
    return _plain(incident.cause.traceback), _plain(incident.cause.last_lines)


def of_checkpoint(checkpoint: Checkpoint, index: int, retired_at: float | None = None) -> Row:
    return {
        **_columns(checkpoint, "step generation epoch status reason store directory"),
        **_columns(checkpoint, "manifest_sha256 size_bytes shards committed_at"),
        "metric": checkpoint.metric,
        "retired_at": moment(retired_at),
        "log_index": index,
    }


def _columns(source: object, names: str) -> Row:
    """Copy the space-separated attributes of ``source`` to columns of the same names."""
    return {
        name: (moment if name.endswith("_at") else _plain)(getattr(source, name))
        for name in names.split()
    }


def _json(value: object) -> str:
    return json.dumps(_plain(msgspec.to_builtins(value)))


def _plain(value: Any) -> Any:
    match value:
        case str():
            return text(value)
        case float() if not math.isfinite(value):
            return json.dumps(value)  # "NaN" or "Infinity", which SQL can cast to a number
        case dict():
            return {_plain(key): _plain(item) for key, item in value.items()}
        case list() | tuple():
            return [_plain(item) for item in value]
    return value
