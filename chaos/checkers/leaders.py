"""Guarantee: each term has at most one leader, and a node's term never decreases.

The check uses what nodes report about themselves, and applies across restarts. A node that may have lost its data is
exempt, since it has also lost its term.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, violation
from chaos.records import FaultBegan, LeaderSeen, NodeSeen, Violation

NAME = "leaders"
FORGETFUL = "disk"
"""The family of faults that can destroy a node's data."""


def check(history: History, limits: Limits) -> list[Violation]:
    """Find terms with two leaders, and nodes whose term decreased."""
    violations: list[Violation] = []
    leaders: dict[int, LeaderSeen] = {}
    terms: dict[str, NodeSeen] = {}
    for record in history:
        match record:
            case LeaderSeen():
                first = leaders.setdefault(record.term, record)
                if first.node != record.node:
                    what = f"both {first.node} and {record.node} led in term {record.term}"
                    violations.append(violation(NAME, what, [first, record]))
            case NodeSeen(answers=True):
                before = terms.get(record.node)
                if before is not None and record.term < before.term:
                    what = (
                        f"node {record.node} was in term {before.term} and is now in {record.term}"
                    )
                    violations.append(violation(NAME, what, [before, record]))
                terms[record.node] = record
            case FaultBegan(family=family) if family == FORGETFUL:
                for node in record.nodes:
                    terms.pop(node, None)
    return violations
