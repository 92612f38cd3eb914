"""Pure functions that track each project's slot and GPU time per day.

A job's usage changes only when the job does, so each change adds the time since the previous one.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

from distroml.consensus.accounting.usage import Usage
from distroml.model.jobs.accounting.timesheets import DayOfUse

DAY_S: Final = 86_400
MAX_DAYS: Final = 366
"""The number of days with usage that are stored per project; the oldest is evicted."""
UNUSED: Final = DayOfUse()
_MAX_TIME_S: Final = 2**53


def day_of(at: float) -> int:
    """Return the UTC day of a timestamp, in days since the Unix epoch."""
    return int(at // DAY_S)


def with_use(
    days: Mapping[int, DayOfUse], held: Usage, since: float, until: float
) -> dict[int, DayOfUse]:
    """Return a copy of ``days`` with the resources ``held`` charged from ``since`` to ``until``.

    Clock skew between nodes can make the interval negative, in which case nothing is added.
    """
    if not (abs(since) < _MAX_TIME_S and abs(until) < _MAX_TIME_S):  # also NaN
        return dict(days)
    added, last = dict(days), day_of(until)
    for day in range(max(day_of(since), last - MAX_DAYS + 1), last + 1):
        seconds = min(until, (day + 1) * DAY_S) - max(since, day * DAY_S)
        if seconds > 0:
            so_far = added.get(day, UNUSED)
            added[day] = DayOfUse(
                so_far.slot_s + held.slots * seconds, so_far.gpu_s + held.gpus * seconds
            )
    while len(added) > MAX_DAYS:
        del added[min(added)]
    return added
