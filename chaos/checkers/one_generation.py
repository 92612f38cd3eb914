"""Guarantee: processes of two generations never run in the same directory at the same time.

Scripts and their children write heartbeats. None may appear after a later generation has started in the same directory.
A partitioned node may still run an old generation, but in its own directory. Survivors under ``distroml.elastic`` join
the next generation, so only their start times count.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, starts_by_job, violation
from chaos.records import Violation

NAME = "one_generation"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find scripts that still ran after a later generation had started in their directory."""
    violations = []
    for job_id, starts in starts_by_job(history).items():
        for old in starts:
            later = [
                start
                for start in starts
                if start.folder == old.folder and start.generation > old.generation
            ]
            new = min(later, key=lambda start: start.at_s, default=None)
            if new is not None and new.at_s < old.until_s:
                what = (
                    f"{old.who}, or its child, still ran {old.until_s - new.at_s:.3f} s after generation "
                    f"{new.generation} had begun in {old.folder}"
                )
                violations.append(violation(NAME, what, [old, new], job_id=job_id))
    return violations
