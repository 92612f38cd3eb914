"""Pure parsing of termination notices: a duration, a time, or a notice from AWS, GCP or Azure."""

from __future__ import annotations

import json
import math
import re
from datetime import UTC, datetime
from email.utils import parsedate_to_datetime
from typing import Any, Final, NamedTuple

USUAL_S: Final = 30.0
"""The notice period assumed if a notice names no time. It is the shortest that AWS, GCP or Azure grants."""
FIRST_UNIX_TIME: Final = 1e9
"""The threshold from which a number is read as a Unix time instead of a duration."""
MAINTENANCE_S: Final = 60.0
GPU_MAINTENANCE_S: Final = 3600.0
"""The notice period of GCP's ``maintenance-event`` on GPU machines. The event's text is the same."""

_MAINTENANCE: Final = "TERMINATE_ON_HOST_MAINTENANCE"
_WORDS_S: Final[dict[str, float | None]] = {
    "": None,
    "FALSE": None,
    "NONE": None,
    "MIGRATE_ON_HOST_MAINTENANCE": None,
    "TRUE": USUAL_S,
}
"""The notice period for each value of GCP's ``preempted`` and ``maintenance-event``.

None means no termination: a migrated machine keeps running.
"""
_UNITS_S: Final = {"": 1, "s": 1, "m": 60, "h": 3600}


class Notice(NamedTuple):
    """The window in which a host terminates, in Unix seconds."""

    deadline: float
    latest: float
    """The end of the window. It is infinite if the cloud names none and withdraws the notice itself."""


def notice_in(
    text: str, written_at: float, vm_name: str = "", *, has_gpus: bool = False
) -> Notice | None:
    """Parse a notice and return its earliest termination window, or None if it announces none.

    Args:
        written_at: the Unix time from which durations in the text are counted.
        vm_name: if set, ignore Azure events for other machines. Azure sends those of a whole group.

    Raises:
        ValueError: the text is in none of the supported formats.
    """
    text = text.strip()
    if text.strip('"').upper() == _MAINTENANCE:
        return Notice(written_at + (GPU_MAINTENANCE_S if has_gpus else MAINTENANCE_S), math.inf)
    if not text.startswith(("{", "[")):
        deadline = _plain(text.strip('"'), written_at)
        return None if deadline is None else Notice(deadline, deadline)
    try:
        windows = _windows_in(json.loads(text), vm_name)
    except (KeyError, TypeError, AttributeError, RecursionError):
        raise ValueError("this JSON is no notice of AWS, GCP or Azure") from None
    notices = (_notice_of(start, end, written_at) for start, end in windows)
    return min((notice for notice in notices if notice is not None), default=None)


def _windows_in(document: Any, vm_name: str) -> list[tuple[object, object]]:
    """Return the unparsed start and end of each termination event in a cloud's JSON notice."""
    if isinstance(document, list):  # AWS: scheduled events
        return [
            (event["NotBefore"], event.get("NotAfter"))
            for event in document
            if event.get("State", "active") == "active"
        ]
    if "Events" in document:  # Azure. An event that has started has no time.
        return [
            (event["NotBefore"] or USUAL_S, math.inf)
            for event in document["Events"]
            if event["EventType"] != "Freeze"
            and (not vm_name or vm_name.lower() in map(str.lower, event["Resources"]))
        ]
    if "noticeTime" in document or not document:  # AWS only recommends a move
        return []
    # GCP's upcoming-maintenance in either spelling, or AWS's instance-action
    if "windowStartTime" in document:
        return [(document["windowStartTime"], document.get("windowEndTime"))]
    if "window_start_time" in document:
        return [(document["window_start_time"], document.get("window_end_time"))]
    return [(document["time"], None)]


def _notice_of(start: object, end: object, written_at: float) -> Notice | None:
    deadline = _plain(json.dumps(start).strip('"'), written_at)
    if deadline is None:
        return None
    try:
        latest = math.inf if end == math.inf else _plain(json.dumps(end).strip('"'), written_at)
    except ValueError:  # an invalid end must not invalidate the deadline
        latest = None
    return Notice(deadline, max(deadline, latest or deadline))


def _plain(text: str, written_at: float) -> float | None:
    """Parse a non-JSON notice and return its deadline in Unix seconds, or None if it announces no termination.

    ``text`` is a value of GCP's metadata (such as ``TRUE`` or ``NONE``), a duration (``90``, ``2m``), a Unix time, or
    an ISO 8601 or RFC 2822 date. Notice periods and durations count from the Unix time ``written_at``. Anything else
    raises ValueError.
    """
    if text.upper() in _WORDS_S:
        left_s = _WORDS_S[text.upper()]
        return None if left_s is None else written_at + left_s
    if length := re.fullmatch(r"([0-9]{1,11}(?:\.[0-9]+)?) ?([smh]?)", text):
        seconds = float(length[1]) * _UNITS_S[length[2]]
        return seconds if seconds >= FIRST_UNIX_TIME else written_at + seconds
    for parse in (datetime.fromisoformat, parsedate_to_datetime):
        try:
            moment = parse(text)
        except (ValueError, OverflowError):
            continue
        return moment.replace(tzinfo=moment.tzinfo or UTC).timestamp()
    raise ValueError(f"{text[:60]!r} is neither seconds nor a time")
