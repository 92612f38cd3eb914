"""Guarantee: the log order is consistent with real time, and linearizable reads are never stale.

Each response carries the log index of the state that it reflects. The checks are:

- A linearizable read or an acknowledged write is at least as new as every response that any client received before the
  request was sent.
- The index in successive responses from one node never decreases, even across restarts.

Requests without a response impose no constraint.
"""

from __future__ import annotations

from bisect import bisect_left
from itertools import accumulate

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import Operation, Outcome, Violation

NAME = "real_time"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find responses that are staler than their consistency level allows."""
    answered = [
        operation
        for operation in of(history, Operation)
        if operation.outcome is Outcome.OK and operation.log_index is not None
    ]
    everywhere = _Newest(answered)
    violations = []
    for operation in answered:
        if _is_fresh(operation) and (known := everywhere.before(operation)) is not None:
            kind = "write" if operation.key is not None else "linearizable read"
            what = (
                f"a {kind} of {operation.client} at {operation.node} shows index {operation.log_index}, and index "
                f"{known.log_index} had been told {operation.invoked_s - known.at_s:.3f} s before it was asked"
            )
            violations.append(violation(NAME, what, [known, operation], job_id=operation.job_id))
    for node in sorted({operation.node for operation in answered}):
        own = [operation for operation in answered if operation.node == node]
        newest = _Newest(own)
        for operation in own:
            if not _is_fresh(operation) and (known := newest.before(operation)) is not None:
                what = f"node {node} showed index {known.log_index} and later {operation.log_index}: its state went back"
                violations.append(violation(NAME, what, [known, operation]))
    return violations


def _is_fresh(operation: Operation) -> bool:
    return operation.linearizable or operation.key is not None


class _Newest:
    """An index of the newest response that had been received at any point in time."""

    def __init__(self, answered: list[Operation]) -> None:
        self._returned = sorted(answered, key=lambda operation: operation.at_s)
        self._times = [operation.at_s for operation in self._returned]
        self._best = list(accumulate(self._returned, _newer))

    def before(self, operation: Operation) -> Operation | None:
        """Return an earlier response with a higher log index, which proves ``operation`` stale, or None."""
        count = bisect_left(self._times, operation.invoked_s)
        best = self._best[count - 1] if count else None
        return best if best is not None and _index(best) > _index(operation) else None


def _index(operation: Operation) -> int:
    return operation.log_index if operation.log_index is not None else -1


def _newer(operation: Operation, other: Operation) -> Operation:
    return operation if _index(operation) >= _index(other) else other
