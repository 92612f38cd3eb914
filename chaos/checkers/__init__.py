"""Checkers of a run's history. Each is a pure function that finds the violations of one guarantee.

They depend only on the history, so a saved run can be checked again, even by newer checkers.
"""

from __future__ import annotations

from collections.abc import Callable

from chaos.checkers import (
    checkpoints,
    comeback,
    counts,
    culprits,
    fencing,
    jobs_kept,
    leaders,
    leftovers,
    memory,
    one_generation,
    one_history,
    pinned_code,
    real_time,
    replicas,
    results_kept,
    same_result,
    samples,
    save_requests,
    saves,
    sound_checkpoints,
    streams,
)
from chaos.checkers.facts import MAX_VIOLATIONS, History, Limits
from chaos.records import Violation

__all__ = ["CHECKERS", "History", "Limits", "judge"]

Checker = Callable[[History, Limits], list[Violation]]

_MODULES = (
    jobs_kept,
    real_time,
    one_history,
    leaders,
    fencing,
    checkpoints,
    save_requests,
    samples,
    same_result,
    sound_checkpoints,
    culprits,
    one_generation,
    saves,
    pinned_code,
    results_kept,
    streams,
    comeback,
    replicas,
    leftovers,
    memory,
    counts,
)
CHECKERS: dict[str, Checker] = {module.NAME: module.check for module in _MODULES}
"""The checkers by name, in reporting order."""


def judge(history: History, limits: Limits | None = None) -> list[Violation]:
    """Run all checkers and return the violations, listing at most ``MAX_VIOLATIONS`` per checker.

    Args:
        limits: the time and resource limits. The default suits a machine with one core per node.
    """
    allowed = limits or Limits()
    violations: list[Violation] = []
    for name, check in CHECKERS.items():
        broken = check(history, allowed)
        violations += broken[:MAX_VIOLATIONS]
        if len(broken) > MAX_VIOLATIONS:
            what = f"and {len(broken) - MAX_VIOLATIONS} more of the kind"
            violations.append(Violation(checker=name, what=what))
    return violations
