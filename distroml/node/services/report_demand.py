"""Decides when a learner of a large ``distroml-run`` gets the other learners' reports.

Sending them to all would grow with the square of the hosts. So a learner asks for them only while something on its host
reads them: the agent of rank 0 or of a spare, or a client of its API. The nodes of a shared cluster always get them.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable
from typing import Final

from distroml.consensus.state import ClusterState
from distroml.model import GONE
from distroml.runtime.coordinator.monitoring.observations import Observations
from distroml.runtime.history.placement import Placement

KEEP_S: Final = 30.0
"""How long reports keep coming after a client has last needed them."""
GATHER_S: Final = 3.0
"""How long a client waits for them. It then gets an answer from those that have come."""


class ReportDemand:
    """One node's need for the reports of the nodes to which it has no link.

    Args:
        is_launched: whether the node belongs to a ``distroml-run``.
        agent_reads: returns whether the agent reads the reports of other hosts' ranks.
        changed: called when the node should report soon, to ask for the others' reports.
    """

    def __init__(
        self,
        node: str,
        *,
        is_launched: bool,
        placement: Callable[[], Placement],
        state: Callable[[], ClusterState],
        observations: Observations,
        agent_reads: Callable[[], bool],
        changed: Callable[[], None],
        monotonic: Callable[[], float],
    ) -> None:
        self._node, self._is_launched, self._placement = node, is_launched, placement
        self._state, self._observations = state, observations
        self._agent_reads, self._changed, self._monotonic = agent_reads, changed, monotonic
        self._asked_s = self._until_s = float("-inf")
        self._arrived = asyncio.Event()

    def is_large_run(self) -> bool:
        """Return whether this is a ``distroml-run`` whose learners get reports only on demand."""
        return self._is_launched and self._placement().only_voters

    def lacks_reports(self) -> bool:
        """Return whether this node may know only some of the reports."""
        return self._is_launched and not self._placement().keeps_all(self._node)

    def wanted(self) -> bool:
        """Return whether the next report should ask for the others', and drop those that would grow stale."""
        if not self._is_launched:
            return True
        # Until it has caught up, a node takes any cluster for a small one.
        is_small = self._placement().is_current and not self.lacks_reports()
        is_wanted = is_small or self._monotonic() < self._until_s or self._agent_reads()
        if not is_wanted:  # each time, since some may have been under way
            self._observations.forget_relayed()
        return is_wanted

    def keep(self) -> None:
        """Have the reports come for another ``KEEP_S``."""
        if self.lacks_reports():
            now_s = self._monotonic()
            if now_s >= self._until_s:
                self._asked_s = now_s
                self._changed()
            self._until_s = now_s + KEEP_S

    async def gather(self) -> None:
        """Wait until this node has a report of every node that is up, or until ``GATHER_S`` after it has asked."""
        self.keep()
        if (left_s := self._asked_s + GATHER_S - self._monotonic()) <= 0:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(left_s):
                while not self._is_complete():
                    self._arrived.clear()
                    await self._arrived.wait()

    def on_reports(self) -> None:
        """Note that reports have arrived."""
        self._arrived.set()

    def _is_complete(self) -> bool:
        nodes, report_of = self._state().nodes, self._observations.report
        return all(report_of(name) or node.status in GONE for name, node in nodes.items())
