"""Helpers that extract and format the metrics, status and steps in the API's job documents."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from distroml.spec.tracking import TrackerStatus

if TYPE_CHECKING:
    from distroml.client import types

NOT_FINITE = "not_finite"
"""The response key that records which null metrics stand for NaN or infinity, which JSON cannot represent."""


def numbers(values: Mapping[str, float | None], named: object) -> dict[str, float]:
    """Return a response's metrics with NaN and infinities restored in place of JSON's null.

    Args:
        named: the response's ``not_finite`` member, which has the value that each null stands for.
    """
    known = named if isinstance(named, dict) else {}  # older nodes do not report it
    return {
        name: float(known.get(name, "nan")) if value is None else value
        for name, value in values.items()
    }


def format_metrics(response: Mapping[str, Any], form: str) -> dict[str, str]:
    """Format the metrics of a job or its result with the format specification ``form``."""
    shown = numbers(response.get("metrics") or {}, response.get(NOT_FINITE))
    return {name: format(value, form) for name, value in shown.items()}


def shown_status(job: Mapping[str, Any]) -> str:
    """Return a finished job's outcome, such as STOPPED, or an active job's status. Also accepts a state event."""
    return str(job.get("outcome") or job["status"])


def steps(job: Mapping[str, Any]) -> str:
    """Format a job's completed and total steps, such as ``120/400``."""
    total = job.get("total_steps")
    return f"{job.get('step', 0)}/{total}" if total else str(job.get("step", 0))


def format_number(response: Mapping[str, Any], name: str, form: str) -> str | None:
    """Format the numeric field ``name`` of a response, or return ``None`` if it has no value."""
    value = response[NOT_FINITE].get(name, response[name])
    return None if value is None else format(float(value), form)


def shown_tags(job: types.JobView | types.RunView) -> str:
    """Format a job's tags, such as ``baseline, data=v2``."""
    tags = job.get("tags", {})  # older nodes have none
    return ", ".join(f"{name}={value}" if value else name for name, value in tags.items())


def unfinished_trackers(job: Mapping[str, Any]) -> list[str]:
    """Return the names of a job's experiment trackers whose status is not yet final."""
    trackers = job.get("trackers", {})
    return [
        name
        for name, tracker in trackers.items()
        if not TrackerStatus(tracker["status"]).is_terminal
    ]
