"""Guarantee: applying the log produces the same state on all nodes.

Once the cluster is idle and all nodes are up, they must reach the same log index. State digests at the same index must
be equal.
"""

from __future__ import annotations

from chaos.checkers.facts import History, Limits, of, violation
from chaos.records import Began, Settled, StateDigest, Violation

NAME = "replicas"


def check(history: History, limits: Limits) -> list[Violation]:
    """Find nodes that diverged or never caught up."""
    violations = []
    by_index: dict[int, StateDigest] = {}
    last: dict[str, StateDigest] = {}
    for digest in of(history, StateDigest):
        first = by_index.setdefault(digest.log_index, digest)
        if first.sha256 != digest.sha256:
            what = f"at index {digest.log_index} nodes {first.node} and {digest.node} have different states"
            violations.append(violation(NAME, what, [first, digest]))
        last[digest.node] = digest
    began, settled = of(history, Began), of(history, Settled)
    if began and settled and len(last) < began[0].nodes:
        what = (
            f"only {len(last)} of {began[0].nodes} nodes told the digest of their state in the end"
        )
        violations.append(violation(NAME, what, list(last.values()), at_s=settled[-1].at_s))
    if len({digest.log_index for digest in last.values()}) > 1:
        positions = ", ".join(f"{digest.node} at {digest.log_index}" for digest in last.values())
        violations.append(
            violation(
                NAME, f"the nodes never came to one log index: {positions}", list(last.values())
            )
        )
    return violations
