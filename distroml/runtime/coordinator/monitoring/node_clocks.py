"""Converts agents' timestamps to the leader's clock: two hosts' clocks may be an hour apart.

A report carries its host's time, and its arrival gives the matching local time. The only error is
the transit time, which varies but is never negative.
"""

from __future__ import annotations

from msgspec.structs import replace

from distroml.model.jobs.evidence.ends import Raised
from distroml.model.reports import WorkerFact

SLOWEST_REPORT_S = 5.0
"""The apparent report delay above which the node's clock is assumed to have been adjusted."""
AGREE_S = 1.0
"""The clock offset below which timestamps are not corrected; NTP keeps clocks closer than this."""


def zero_of(known: float | None, heard_s: float, told_at: float) -> float:
    """Estimate the local monotonic time at which a node's clock read 0, from its fastest report.

    Args:
        known: the previous estimate; None for a node's first report since it started.
        heard_s: when the report arrived, on the local monotonic clock.
        told_at: when the report was created, on the sending node's clock.
    """
    zero_s = heard_s - told_at
    return known if known is not None and 0 <= zero_s - known < SLOWEST_REPORT_S else zero_s


def on_our_clock(fact: WorkerFact, behind_s: float) -> WorkerFact:
    """Return ``fact`` with its timestamps converted to a clock ``behind_s`` ahead of the node's."""

    def later(at: float | None) -> float | None:
        return None if at is None else at + behind_s

    def raised_later(raised: Raised | None) -> Raised | None:
        return raised and replace(raised, at=raised.at + behind_s)

    marks, failure, script, end = fact.marks, fact.failure, fact.script, fact.program_end
    ending = end and end.ending
    ending = ending and replace(ending, raised=raised_later(ending.raised))
    return replace(
        fact,
        script=script and replace(script, raised=raised_later(script.raised)),
        program_end=end
        and replace(end, at=end.at + behind_s, ending=ending, stepped_at=later(end.stepped_at)),
        started_at=fact.started_at + behind_s,
        step_at=fact.step_at + behind_s,
        parked_at=later(fact.parked_at),
        ended_at=later(fact.ended_at),
        failure=failure and replace(failure, at=failure.at + behind_s),
        marks=replace(
            marks,
            left_at=later(marks.left_at),
            met_at=later(marks.met_at),
            restored_at=later(marks.restored_at),
            stepped_at=later(marks.stepped_at),
        ),
    )
