"""Guarantee: a stopped cluster leaks no process, port, shared memory, temporary file or file descriptor."""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import Leftover, Violation

NAME = "leftovers"


def check(history: History, limits: Limits) -> list[Violation]:
    """Return a violation for each resource that was left after shutdown."""
    return [
        violation(NAME, f"{leftover.kind.replace('_', ' ')} left over: {leftover.what}", [leftover])
        for leftover in of(history, Leftover)
    ]
