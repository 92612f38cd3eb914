"""Promise: each rank runs the bytes that were submitted, wherever and however often it starts.

Each job has code of its own, whose directory is gone when the job is submitted. Judged by the digest that a script takes of the
files that it was loaded from.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import ScriptRan, Violation

NAME = "pinned_code"


def check(history: History, limits: Limits) -> list[Violation]:
    """All starts of other code."""
    return [
        violation(NAME, f"{one.who} ran other code than was submitted", [one], job_id=one.job_id)
        for one in of(history, ScriptRan)
        if one.code != one.submitted
    ]
