"""How often a node reports, and to whom. In a small cluster each report goes to every peer.

Pure. With many nodes a voter's work would grow with their number twice: it hears them all, and reports to them all.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Set
from typing import Final

from distroml.common.rings import ring_slice
from distroml.consensus.raft.types import FEW_LEARNERS
from distroml.consensus.state import ClusterState
from distroml.model.reports import NodeReport

REPORTS_PER_S: Final = 1_000
"""That a voter hears from all nodes together, unless ``LONGEST_INTERVAL_S`` requires more."""
LONGEST_INTERVAL_S: Final = 0.6
"""Well below the silence that makes a node suspect."""
_FEWEST_PER_TIMEOUT: Final = 5
SENT_PER_S: Final = 400
"""Reports of one voter to its learners."""


def regular_interval_s(setting_s: float, nodes: int, timeout_s: float) -> float:
    """The time between two reports without news; ``timeout_s`` of silence lose a node."""
    longest_s = min(LONGEST_INTERVAL_S, timeout_s / _FEWEST_PER_TIMEOUT)
    return max(setting_s, min(nodes / REPORTS_PER_S, longest_s))


class Recipients:
    """Voters get every report. Many learners get one in turn, and at once what concerns their ranks."""

    def __init__(self) -> None:
        self._next = 0
        self._told_s = float("-inf")

    def of(
        self,
        report: NodeReport,
        peers: Collection[str],
        voters: Set[str],
        state: ClusterState,
        now_s: float,
    ) -> Iterable[str]:
        if len(peers) <= FEW_LEARNERS + len(voters):
            return tuple(peers)
        learners = [name for name in peers if name not in voters]
        count = int(min(len(learners), min(now_s - self._told_s, 1.0) * SENT_PER_S))
        due = ring_slice(learners, self._next, count)
        if count:
            self._next, self._told_s = (self._next + count) % len(learners), now_s
        everyone = dict.fromkeys((*sorted(voters), *_partners(report, state), *due))
        return [name for name in everyone if name in peers]


def _partners(report: NodeReport, state: ClusterState) -> Iterable[str]:
    """The nodes that need this one's rendezvous keys, or the deadline of its notice."""
    urgent = (fact for fact in report.workers if fact.rendezvous or report.notice_s is not None)
    for job in filter(None, map(state.jobs.get, dict.fromkeys(fact.job_id for fact in urgent))):
        for generation in filter(None, (job.generation, job.outgoing)):
            yield from (member.node for member in generation.members)
