"""The frequency and recipients of a node's reports. Pure.

In a small cluster every report goes to every peer. Large clusters need limits, because a voter both receives from and
sends to all nodes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Set
from typing import Final

from distroml.common.rings import ring_slice
from distroml.consensus.raft.types import FEW_LEARNERS
from distroml.consensus.state import ClusterState
from distroml.model.levels import Feature
from distroml.model.reports import NodeReport
from distroml.runtime.coordinator.monitoring.failure_detector import shortest_interval_s

SENT_PER_S: Final = 400
"""The rate at which one voter sends reports to its learners."""


def regular_interval_s(setting_s: float, nodes: int, timeout_s: float) -> float:
    """Return the interval between routine reports, which grows with the number of nodes.

    ``timeout_s`` is the silence after which a node is declared lost.
    """
    return max(setting_s, shortest_interval_s(nodes, timeout_s))


class Recipients:
    """The selection of peers that receive each report.

    Voters receive every report. In a large cluster learners take turns, except that reports which concern their ranks
    reach them immediately.
    """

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
    """Yield the nodes that need this node's rendezvous keys or its termination deadline."""
    sends_keys = state.level < Feature.LARGE_RUNS  # otherwise the leader relays them
    urgent = (
        fact
        for fact in report.workers
        if (sends_keys and fact.rendezvous) or report.notice_s is not None
    )
    for job in filter(None, map(state.jobs.get, dict.fromkeys(fact.job_id for fact in urgent))):
        for generation in filter(None, (job.generation, job.outgoing)):
            yield from (member.node for member in generation.members)
