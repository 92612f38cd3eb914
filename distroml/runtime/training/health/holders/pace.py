"""How often holders compare and trace, so that both together stay within their share of the steps' time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

SHARE = 0.0055
"""Of the time of the steps. The rest of one percent is for waits, and for the calls that find nothing due."""
TRACE_SHARE = 0.0025
"""The most of it that the trace gets. It comes first: it finds what no later comparison could."""
TIMED_STEPS = 32
"""So many steps of a generation are timed, and all traced, before a pace is chosen."""
MAX_TRACED_STEPS = 1000
"""Between two comparisons."""


class Timing(NamedTuple):
    """What one rank has measured, in nanoseconds."""

    step_ns: int
    trace_ns: int
    reading_ns: int
    """For the fingerprints of a comparison."""
    exchange_ns: int
    """For the exchange of the comparison before, with the wait for the other ranks."""


class Pace(NamedTuple):
    compare_every: int = TIMED_STEPS
    trace_every: int = 1


def next_compared(step: int, every: int, saves_every: int | None) -> int:
    """When holders compare again after ``step``.

    A checkpoint has a comparison of its own. If one comes soon after, this is the step after it, in case that it is left out.
    """
    due = step + every
    if saves_every is None:
        return due
    saved = -(-due // saves_every) * saves_every
    return saved + 1 if saved < due + every else due


def pace_of(timings: Sequence[Timing], asked: int | None, *, lost_steps: int = 0) -> Pace:
    """The pace of ranks with these timings.

    Args:
        asked: the interval of comparisons, if the job sets one.
        lost_steps: what a comparison costs beside its own time, where ranks that run ahead must meet for it.
    """
    step_ns = max(1, min(one.step_ns for one in timings))
    trace_ns = max(one.trace_ns for one in timings)
    trace_every = max(1, math.ceil(trace_ns / (TRACE_SHARE * step_ns)))
    # The rank that comes last waits for nobody.
    cost_ns = max(one.reading_ns for one in timings) + min(one.exchange_ns for one in timings)
    left_ns = SHARE * step_ns - trace_ns / trace_every
    every = asked or max(1, math.ceil((cost_ns + lost_steps * step_ns) / left_ns))
    return Pace(every, max(min(trace_every, every), math.ceil(every / MAX_TRACED_STEPS)))
