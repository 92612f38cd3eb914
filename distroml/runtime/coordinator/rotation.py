"""Round-robin skipping of unchanged jobs, so that hundreds of them do not delay recoveries.

No I/O. A job is examined whenever it changes, or one of its nodes changes, reports something new or is suspect. The
other jobs can only have an expired deadline, such as a hang, so they are examined in rotation.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from distroml.consensus.state import ClusterState
from distroml.model import Job, NodeStatus
from distroml.runtime.coordinator.monitoring.facts import Facts, NodeFacts
from distroml.runtime.coordinator.monitoring.failure_detector import Health
from distroml.runtime.coordinator.monitoring.steady import has_settled

PER_TURN: Final = 32
"""The number of unchanged jobs examined per reconciler pass."""


class Rotation:
    """The round-robin order in which unchanged running jobs are examined."""

    def __init__(self) -> None:
        self._state = ClusterState()
        """The cluster state of the last reconciler pass."""
        self._unchanged: dict[str, None] = {}
        """The ids of unchanged jobs, least recently examined first."""

    def skipped(
        self,
        state: ClusterState,
        active: Sequence[Job],
        nodes: Mapping[str, NodeFacts],
        previous: Facts | None,
    ) -> frozenset[str]:
        """Return the ids of the jobs to skip in this reconciler pass, and advance the rotation.

        Call this once per pass, with the last pass's facts as ``previous``.
        """
        before, self._state = self._state, state
        if previous is None or len(active) <= PER_TURN:
            self._unchanged = {}
            return frozenset()
        with_news = before.nodes.keys() - state.nodes.keys() | {
            name
            for name, node in state.nodes.items()
            if node is not before.nodes.get(name)
            or node.status is not NodeStatus.ALIVE
            or not _has_no_news(previous.nodes.get(name), nodes[name])
        }
        unchanged = dict.fromkeys(
            job.job_id
            for job in active
            if job is before.jobs.get(job.job_id)
            and job.generation is not None
            and (job.job_id in previous.skipped or has_settled(job, previous))
            and not (
                with_news and any(member.node in with_news for member in job.generation.members)
            )
        )
        order = [*({job_id: None for job_id in self._unchanged if job_id in unchanged} | unchanged)]
        self._unchanged = dict.fromkeys([*order[PER_TURN:], *order[:PER_TURN]])
        return frozenset(order[PER_TURN:])


def _has_no_news(before: NodeFacts | None, now: NodeFacts) -> bool:
    return (
        before is not None
        and before.health is now.health is Health.ALIVE
        and before.revision == now.revision
    )
