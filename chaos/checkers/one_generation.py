"""Promise: nothing of two generations ever runs at once in one folder.

Judged by the signs of life that scripts and their children leave: none comes after a script of a later generation has begun in the
same folder. A node that is cut off may still run an old generation, but in a folder of its own. Survivors of
``distroml.elastic`` become part of the next generation, so only their starts count.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, starts_by_job, violation
from chaos.records import Violation

NAME = "one_generation"


def check(history: History, limits: Limits) -> list[Violation]:
    """All scripts that ran beside their successors, or after them."""
    found = []
    for job_id, starts in starts_by_job(history).items():
        for old in starts:
            later = [
                one
                for one in starts
                if one.folder == old.folder and one.generation > old.generation
            ]
            new = min(later, key=lambda one: one.at_s, default=None)
            if new is not None and new.at_s < old.until_s:
                what = (
                    f"{old.who}, or its child, still ran {old.until_s - new.at_s:.3f} s after generation "
                    f"{new.generation} had begun in {old.folder}"
                )
                found.append(violation(NAME, what, [old, new], job_id=job_id))
    return found
