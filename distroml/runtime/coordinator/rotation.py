"""Which running jobs a turn skips. With hundreds of them, examining all would delay each recovery.

No I/O. A job is examined in every turn in which it changed, or one of its nodes changed, had news or is in doubt. What is left to
find in the others is a deadline that has passed, such as that of a hang, so they take turns.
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
"""Unchanged jobs that are examined in one turn."""


class Rotation:
    def __init__(self) -> None:
        self._state = ClusterState()
        """That of the last turn."""
        self._unchanged: dict[str, None] = {}
        """The jobs that were examined longest ago come first."""

    def skipped(
        self,
        state: ClusterState,
        active: Sequence[Job],
        nodes: Mapping[str, NodeFacts],
        previous: Facts | None,
    ) -> frozenset[str]:
        """To be called once per turn; ``previous`` are the facts of the last one."""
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
            and not (with_news and any(one.node in with_news for one in job.generation.members))
        )
        order = [*({one: None for one in self._unchanged if one in unchanged} | unchanged)]
        self._unchanged = dict.fromkeys([*order[PER_TURN:], *order[:PER_TURN]])
        return frozenset(order[PER_TURN:])


def _has_no_news(before: NodeFacts | None, now: NodeFacts) -> bool:
    return (
        before is not None
        and before.health is now.health is Health.ALIVE
        and before.revision == now.revision
    )
