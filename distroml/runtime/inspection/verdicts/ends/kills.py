"""Verdicts on ranks and loader workers that were killed."""

from __future__ import annotations

from distroml.runtime.inspection.verdicts.ends.end import End
from distroml.runtime.inspection.verdicts.verdict import Verdict, VerdictKind


def kill(end: End) -> Verdict | None:
    """Return the verdict on a process that a signal has ended, or None."""
    if (number := end.fatal_signal) is None or (end.errors and end.victim == end.who):
        return None
    return end.verdict(VerdictKind.KILLED, f"{end.victim} was killed by {number.name}")
