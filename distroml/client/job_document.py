"""Reading the API's document of a job: its metrics, status and step as people are shown them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from distroml.spec.tracking import TrackerStatus

if TYPE_CHECKING:
    from distroml.client import types

NOT_FINITE = "not_finite"
"""Member of a response that says which of its metrics are null since JSON has no NaN and no infinities."""


def numbers(values: Mapping[str, float | None], named: object) -> dict[str, float]:
    """Metrics of a response with NaN and infinities in place of JSON's null.

    Args:
        named: ``not_finite`` of the same response: which of them each null stands for.
    """
    known = named if isinstance(named, dict) else {}  # older nodes do not report it
    return {
        name: float(known.get(name, "nan")) if value is None else value
        for name, value in values.items()
    }


def figures(response: Mapping[str, Any], form: str) -> dict[str, str]:
    """The metrics of a job, or of its result, for people."""
    shown = numbers(response.get("metrics") or {}, response.get(NOT_FINITE))
    return {name: format(value, form) for name, value in shown.items()}


def shown_status(job: Mapping[str, Any]) -> str:
    """How a job ended, such as STOPPED, or its status while it is active. Takes events of its stream too."""
    return str(job.get("outcome") or job["status"])


def steps(job: Mapping[str, Any]) -> str:
    """Completed and total steps, such as ``120/400``."""
    total = job.get("total_steps")
    return f"{job.get('step', 0)}/{total}" if total else str(job.get("step", 0))


def figure(response: Mapping[str, Any], name: str, form: str) -> str | None:
    """One number of a response for people; None if it has no value."""
    value = response[NOT_FINITE].get(name, response[name])
    return None if value is None else format(float(value), form)


def shown_tags(job: types.JobView | types.RunView) -> str:
    """Such as ``baseline, data=v2``."""
    tags = job.get("tags", {})  # older nodes have none
    return ", ".join(f"{name}={value}" if value else name for name, value in tags.items())


def unfinished_trackers(job: Mapping[str, Any]) -> list[str]:
    """The trackers that are still to be sent something."""
    trackers = job.get("trackers", {})
    return [name for name, one in trackers.items() if not TrackerStatus(one["status"]).is_terminal]
