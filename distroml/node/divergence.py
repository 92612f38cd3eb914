"""Compares this node's replicated state with its peers', so that a diverged node stops acting on its state."""

from __future__ import annotations

import asyncio
import time

from distroml.common.pacing import paced
from distroml.consensus.divergence import Comparison
from distroml.consensus.raft.driver import RaftNode
from distroml.consensus.state import ClusterState, digest_state
from distroml.model.reports import NodeReport


class DivergenceDetector:
    """The divergence detector, which compares this node's state digest with those of its peers."""

    def __init__(self, raft: RaftNode) -> None:
        self.comparison = Comparison()
        self.doubt = ""
        """The reason to suspect that this node's state has diverged, or "" if there is none."""
        self._raft = raft
        self._digesting: asyncio.Task[None] | None = None

    def compare(self, state: ClusterState) -> None:
        """Start hashing the state in the background for the next reports, unless a hash is running."""

        async def digest() -> None:
            self.comparison.record_local(
                state.index, await asyncio.to_thread(digest_state, state, paced)
            )
            self._judge()

        if self._digesting is None or self._digesting.done():
            self._digesting = asyncio.create_task(digest(), name="digest")

    def compare_at_rest(self, state: ClusterState) -> None:
        """Start hashing the state if a comparison is due although no new log entries arrive."""
        if self.comparison.due_at_rest(state.index, time.monotonic()):
            self.compare(state)

    def take(self, report: NodeReport) -> None:
        """Compare the state digest in a peer's report with this node's."""
        self.comparison.record_peer(report.node, *report.state_digest)
        if self.doubt or self.comparison.differing:
            self._judge()

    def _judge(self) -> None:
        dissent = self.comparison.dissent(self._raft.name, self._raft.voters)
        self.doubt = dissent.reason if dissent else ""
        if dissent and dissent.outvoted:
            self._raft.quarantine(f"{dissent.reason} That is a defect or damage; please report it.")
