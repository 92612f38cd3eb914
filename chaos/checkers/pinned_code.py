"""Guarantee: every start of every rank runs exactly the code that was submitted.

Each job has unique code, whose source directory is deleted by the time of submission. A script records the digest of
the files that it was loaded from.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import ScriptRan, Violation

NAME = "pinned_code"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find script starts whose code differs from the submitted code."""
    return [
        violation(
            NAME, f"{start.who} ran other code than was submitted", [start], job_id=start.job_id
        )
        for start in of(history, ScriptRan)
        if start.code != start.submitted
    ]
