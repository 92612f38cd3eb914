"""Chooses how often ranks fingerprint and compare their state, to keep the overhead near a fixed share of step time."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

SHARE = 0.0055
"""The share of step time for comparing and tracing. The rest of one percent covers waits and idle calls."""
TRACE_SHARE = 0.0025
"""The trace's largest share of step time. It has priority, because it finds what no later comparison can."""
TIMED_STEPS = 32
"""The number of steps that are timed, and all traced, before a generation chooses its intervals."""
MAX_TRACED_STEPS = 1000
"""The most steps traced between two comparisons."""


class Timing(NamedTuple):
    """One rank's measured cost of a step, a trace and a comparison, in nanoseconds."""

    step_ns: int
    trace_ns: int
    reading_ns: int
    """The time to compute the fingerprints for a comparison."""
    exchange_ns: int
    """The time of the previous comparison's exchange, including the wait for other ranks."""


class CheckIntervals(NamedTuple):
    """The intervals between comparisons and between trace entries, in steps."""

    compare_every: int = TIMED_STEPS
    trace_every: int = 1


def next_compared(step: int, every: int, saves_every: int | None) -> int:
    """Return the step of the next comparison after ``step``.

    Each checkpoint includes a comparison. If one follows soon, return the step after it, which matters only if the
    checkpoint is skipped.
    """
    due = step + every
    if saves_every is None:
        return due
    saved = -(-due // saves_every) * saves_every
    return saved + 1 if saved < due + every else due


def pace_of(timings: Sequence[Timing], asked: int | None, *, lost_steps: int = 0) -> CheckIntervals:
    """Choose the intervals of state comparisons and of weight fingerprints from the ranks' timings.

    Args:
        asked: the comparison interval, if the job sets one.
        lost_steps: the extra cost of a comparison in steps, if asynchronous ranks must synchronize for it.
    """
    step_ns = max(1, min(timing.step_ns for timing in timings))
    trace_ns = max(timing.trace_ns for timing in timings)
    trace_every = max(1, math.ceil(trace_ns / (TRACE_SHARE * step_ns)))
    # The rank that comes last waits for nobody.
    cost_ns = max(timing.reading_ns for timing in timings) + min(
        timing.exchange_ns for timing in timings
    )
    left_ns = SHARE * step_ns - trace_ns / trace_every
    every = asked or max(1, math.ceil((cost_ns + lost_steps * step_ns) / left_ns))
    return CheckIntervals(every, max(min(trace_every, every), math.ceil(every / MAX_TRACED_STEPS)))
